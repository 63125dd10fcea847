package check

import (
	"fmt"
	"slices"
	"strings"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
)

// Level is the severity of a finding.
type Level string

// The levels, as they appear in JSON output.
const (
	LevelOK   Level = "ok"
	LevelWarn Level = "warn"
	LevelFail Level = "fail"
)

// Finding is the result of one check.
type Finding struct {
	Level   Level      `json:"level"`
	Code    fault.Code `json:"code"`
	Message string     `json:"message"`

	// Fix is a command or statement that resolves the finding. It may be empty.
	Fix string `json:"fix"`
}

// String returns one line for the message, and another for the fix if there is one.
func (f Finding) String() string {
	text := fmt.Sprintf("%-4s %s\n", f.Level, f.Message)
	if f.Fix != "" {
		text += "     " + f.Fix + "\n"
	}

	return text
}

// Fault returns the finding, whatever its level, as an error that requires an operator.
func (f Finding) Fault() error {
	return fault.NewOperator(f.Code, f.Message, f.Fix, nil)
}

// Findings are listed in the order in which they should be fixed.
type Findings []Finding

// Fault returns the first failure as an error that requires an operator, or nil if there is none.
func (fs Findings) Fault() error {
	for _, f := range fs {
		if f.Level == LevelFail {
			return f.Fault()
		}
	}

	return nil
}

// Has reports whether any finding has the code.
func (fs Findings) Has(code fault.Code) bool {
	return slices.ContainsFunc(fs, func(f Finding) bool { return f.Code == code })
}

// Warnings returns the findings of level warn.
func (fs Findings) Warnings() Findings {
	return fs.filter(func(f Finding) bool { return f.Level == LevelWarn })
}

// About returns the findings that concern a component.
func (fs Findings) About(component fault.Component) Findings {
	return fs.filter(func(f Finding) bool { return f.Code.Component() == component })
}

// Except returns the findings that do not concern a component.
func (fs Findings) Except(component fault.Component) Findings {
	return fs.filter(func(f Finding) bool { return f.Code.Component() != component })
}

// NotFixedBySetup omits the findings that only report an object which setup creates or upgrades.
func (fs Findings) NotFixedBySetup() Findings {
	fixed := []fault.Code{
		fault.CodeSchemaOutdated,
		fault.CodeSchemaIncomplete,
		fault.CodeTableMissing,
		fault.CodeDeadLetterTable,
		fault.CodePublicationMissing,
		fault.CodeSlotMissing,
	}

	return fs.filter(func(f Finding) bool { return !slices.Contains(fixed, f.Code) })
}

// filter never returns nil, which JSON would encode as null.
func (fs Findings) filter(keep func(Finding) bool) Findings {
	kept := Findings{}
	for _, f := range fs {
		if keep(f) {
			kept = append(kept, f)
		}
	}

	return kept
}

// AddError adds err as a failure, unless it is nil.
func (fs *Findings) AddError(err error) {
	if err == nil {
		return
	}

	message, hint := fault.Describe(err)
	fs.fail(fault.Classify(err).Code, hint, "%s", message)
}

func (fs *Findings) fail(code fault.Code, fix, format string, args ...any) {
	fs.add(LevelFail, code, fix, format, args...)
}

func (fs *Findings) warn(code fault.Code, fix, format string, args ...any) {
	fs.add(LevelWarn, code, fix, format, args...)
}

func (fs *Findings) add(level Level, code fault.Code, fix, format string, args ...any) {
	*fs = append(*fs, Finding{
		Level:   level,
		Code:    code,
		Message: fmt.Sprintf(format, args...),
		Fix:     withRequiredRole(fix),
	})
}

// requiredRoles maps the beginning of a statement to who may run it. The forwarder's role usually
// may not.
var requiredRoles = map[string]string{
	"ALTER PUBLICATION ": "the publication's owner",
	"ALTER ROLE ":        "a superuser",
	"ALTER SYSTEM ":      "a superuser",
	"ALTER TABLE ":       "the table's owner",
	"CREATE INDEX ":      "the table's owner",
	"CREATE UNIQUE ":     "the table's owner",
	"GRANT ":             "the object's owner",
	"REVOKE ":            "the object's owner",
}

// withRequiredRole appends a comment that names who has to run a statement, unless it has one.
func withRequiredRole(fix string) string {
	for prefix, role := range requiredRoles {
		if strings.HasPrefix(fix, prefix) && !strings.Contains(fix, "; -- ") {
			return fix + "; -- as " + role
		}
	}

	return fix
}

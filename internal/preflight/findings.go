package preflight

import (
	"fmt"
	"slices"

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

// Failures returns the findings of level fail.
func (fs Findings) Failures() Findings {
	return fs.filter(func(f Finding) bool { return f.Level == LevelFail })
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
		fault.CodeNotSetUp,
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

	message, hint := fault.Describe(err, "")
	fs.Fail(fault.Classify(err).Code, hint, "%s", message)
}

// Append adds findings.
func (fs *Findings) Append(findings ...Finding) {
	*fs = append(*fs, findings...)
}

// Fail adds a failure with a formatted message.
func (fs *Findings) Fail(code fault.Code, fix, format string, args ...any) {
	fs.Add(LevelFail, code, fix, format, args...)
}

// Warn adds a warning with a formatted message.
func (fs *Findings) Warn(code fault.Code, fix, format string, args ...any) {
	fs.Add(LevelWarn, code, fix, format, args...)
}

// Add adds a finding with a formatted message.
func (fs *Findings) Add(level Level, code fault.Code, fix, format string, args ...any) {
	*fs = append(*fs, Finding{
		Level:   level,
		Code:    code,
		Message: fmt.Sprintf(format, args...),
		Fix:     fix,
	})
}

// AsOwner returns a statement as a fix. The forwarder's role usually may not run it.
func AsOwner(format string, args ...any) string {
	return fmt.Sprintf(format, args...) + "; -- as the owner"
}

// AsSuperuser is like AsOwner.
func AsSuperuser(format string, args ...any) string {
	return fmt.Sprintf(format, args...) + "; -- as a superuser"
}

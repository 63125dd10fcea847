package provision

import (
	"fmt"
	"slices"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
)

// Level says how bad a finding is.
type Level string

// The levels, as the JSON of the commands writes them.
const (
	LevelOK   Level = "ok"
	LevelWarn Level = "warn"
	LevelFail Level = "fail"
)

// Finding is one thing that was checked.
type Finding struct {
	Level   Level      `json:"level"`
	Code    fault.Code `json:"code"` // short and stable, such as "slot-missing": its first word is what the finding is about
	Message string     `json:"message"`
	Fix     string     `json:"fix"` // one command or statement; empty where there is none
}

// String returns a line for the finding and, if there is a fix, one for that.
func (f Finding) String() string {
	text := fmt.Sprintf("%-4s %s\n", f.Level, f.Message)
	if f.Fix != "" {
		text += "     " + f.Fix + "\n"
	}
	return text
}

// Findings are in the order in which they should be fixed.
type Findings []Finding

func (fs *Findings) add(level Level, code fault.Code, fix, format string, args ...any) {
	*fs = append(*fs, Finding{Level: level, Code: code, Message: fmt.Sprintf(format, args...), Fix: fix})
}

func (fs *Findings) fail(code fault.Code, fix, format string, args ...any) {
	fs.add(LevelFail, code, fix, format, args...)
}

func (fs *Findings) warn(code fault.Code, fix, format string, args ...any) {
	fs.add(LevelWarn, code, fix, format, args...)
}

// Fault returns the first failure as an error that a person must fix (exit code 3), or nil.
func (fs Findings) Fault() error {
	for _, f := range fs {
		if f.Level == LevelFail {
			return fault.NewOperator(f.Code, f.Message, f.Fix, nil)
		}
	}
	return nil
}

// Has reports whether there is a finding with that code.
func (fs Findings) Has(code fault.Code) bool {
	return slices.ContainsFunc(fs, func(f Finding) bool { return f.Code == code })
}

// AddError adds an error as a failure. It does nothing with nil.
func (fs *Findings) AddError(err error) {
	if err != nil {
		why := fault.Classify(err)
		fs.fail(why.Code, why.Hint, "%s", why)
	}
}

// Unpublished returns why new rows of the table may never reach the slot, or nil.
func (fs Findings) Unpublished() error {
	return fs.filter(func(f Finding) bool {
		return f.Code.Component() == fault.ComponentPublication || f.Code == "table-unlogged" || f.Code == "table-inherited"
	}).Fault()
}

// Warnings returns the findings that stop nothing.
func (fs Findings) Warnings() Findings {
	return fs.filter(func(f Finding) bool { return f.Level == LevelWarn })
}

// About returns the findings about one thing: server, schema, table, publication, slot, stream or dead-letter.
func (fs Findings) About(thing fault.Component) Findings {
	return fs.filter(func(f Finding) bool { return f.Code.Component() == thing })
}

func (fs Findings) filter(wanted func(Finding) bool) Findings {
	return slices.DeleteFunc(append(Findings{}, fs...), func(f Finding) bool { return !wanted(f) })
}

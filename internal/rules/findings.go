package rules

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
)

// Finding is what a rule has observed about an outbox, such as "wal_level is replica, not logical",
// together with its fix. All commands apply the same rules, but a problem need not stop all of them,
// so each finding says which operations it blocks.
type Finding struct {
	// Level is what the finding means for a forwarder's start. [Findings.For] gives it for other operations.
	Level Level `json:"level"`

	Code    fault.Code `json:"code"`
	Message string     `json:"message"`

	// Fix is a command, a statement or a sentence that resolves the finding. It may be empty.
	Fix string `json:"fix"`

	// Blocks is empty for a mere warning.
	Blocks Operations `json:"-"`

	// IsMissingPart means that the setup command resolves the finding by creating something.
	IsMissingPart bool `json:"-"`

	// IsMissingPrivilege means that the finding applies only to the role that has inspected the catalog.
	IsMissingPrivilege bool `json:"-"`

	// Class determines the exit code. The zero value means that an operator is required.
	Class fault.Class `json:"-"`
}

// Level is the severity of a finding.
type Level string

// The levels, as they appear in JSON output.
const (
	LevelOK   Level = "ok"
	LevelWarn Level = "warn"
	LevelFail Level = "fail"
)

// Operations is a set of things that a finding can block.
type Operations uint8

const (
	// Start is the beginning of a forwarder's session.
	Start Operations = 1 << iota

	// Publish is what the active forwarder does once its session has begun.
	Publish

	// Setup is the command that creates the missing parts.
	Setup

	// Repair stands for the commands that compare the table with the ledger, the forwarder's record of
	// delivered events. The recover and prune commands are examples.
	Repair

	// Prune is the deletion of old rows. It is also a repair, so this stands only for what else it needs.
	Prune

	// Forwarding is everything but a repair. A fault such as a lost slot stops delivery, but the
	// table can still be compared with the ledger.
	Forwarding = Start | Publish | Setup

	// Everything is what [Findings.Fail] blocks.
	Everything = Forwarding | Repair

	// noOperations is what a warning blocks.
	noOperations Operations = 0
)

// String returns one line for the message, and another for the fix if there is one.
func (f Finding) String() string {
	text := fmt.Sprintf("%-4s %s\n", f.Level, f.Message)
	if f.Fix != "" {
		text += "     " + f.Fix + "\n"
	}

	return text
}

// Fault returns the finding, whatever its level, as an error.
func (f Finding) Fault() error {
	return &fault.Error{Class: cmp.Or(f.Class, fault.Operator), Code: f.Code, What: f.Message, Hint: f.Fix}
}

// Findings are listed in the order in which they should be fixed.
type Findings []Finding

// For returns the findings as they bear on some operations: one that blocks any of them is a failure,
// and any other problem is a warning. A missing slot, for example, is a failure for Start and a
// warning for Repair, which creates one. For Setup, a part that it creates is left out altogether.
func (fs Findings) For(operations Operations) Findings {
	view := Findings{}

	for _, f := range fs {
		switch {
		case f.IsMissingPart && operations == Setup:
			continue
		case f.Blocks&operations != 0:
			f.Level = LevelFail
		case f.Level == LevelFail:
			f.Level = LevelWarn
		}

		view = append(view, f)
	}

	return view
}

// Fault returns the first failure as an error, or nil if there is none.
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

// ForAnotherRole returns the findings that do not depend on the role that has inspected the catalog.
func (fs Findings) ForAnotherRole() Findings {
	return fs.filter(func(f Finding) bool { return !f.IsMissingPrivilege })
}

// filter never returns nil, which JSON would encode as null.
func (fs Findings) filter(keep func(Finding) bool) Findings {
	return slices.DeleteFunc(append(Findings{}, fs...), func(f Finding) bool { return !keep(f) })
}

// AddError adds err as a failure that blocks everything, unless it is nil.
func (fs *Findings) AddError(err error) {
	fs.BlockWith(Everything, err)
}

// BlockWith adds err as a finding that blocks some operations, unless it is nil. It keeps its class.
func (fs *Findings) BlockWith(operations Operations, err error) {
	if err == nil {
		return
	}

	cause := Classify(err)
	message, hint := fault.Describe(cause, "")

	fs.Append(Finding{Level: levelOf(operations), Code: cause.Code, Message: message, Fix: hint, Blocks: operations, Class: cause.Class})
}

// Append adds findings.
func (fs *Findings) Append(findings ...Finding) {
	*fs = append(*fs, findings...)
}

// Fail adds a failure that blocks everything, with a formatted message.
func (fs *Findings) Fail(code fault.Code, fix, format string, args ...any) {
	fs.Block(Everything, code, fix, format, args...)
}

// Warn adds a warning with a formatted message.
func (fs *Findings) Warn(code fault.Code, fix, format string, args ...any) {
	fs.Block(noOperations, code, fix, format, args...)
}

// Block adds a finding that blocks some operations, with a formatted message.
func (fs *Findings) Block(operations Operations, code fault.Code, fix, format string, args ...any) {
	fs.Append(Finding{Level: levelOf(operations), Code: code, Message: fmt.Sprintf(format, args...), Fix: fix, Blocks: operations})
}

// Missing adds the absence of a part that setup creates. It blocks everything else.
func (fs *Findings) Missing(code fault.Code, fix, format string, args ...any) {
	message := fmt.Sprintf(format, args...)

	fs.Append(Finding{Level: LevelFail, Code: code, Message: message, Fix: fix, Blocks: Everything &^ Setup, IsMissingPart: true})
}

// Deny is like [Findings.Block] for a privilege that the current role does not have.
func (fs *Findings) Deny(operations Operations, code fault.Code, fix, format string, args ...any) {
	message := fmt.Sprintf(format, args...)

	fs.Append(Finding{Level: levelOf(operations), Code: code, Message: message, Fix: fix, Blocks: operations, IsMissingPrivilege: true})
}

// Add adds a finding of any level with a formatted message. A failure blocks everything.
func (fs *Findings) Add(level Level, code fault.Code, fix, format string, args ...any) {
	if level == LevelFail {
		fs.Fail(code, fix, format, args...)
		return
	}

	fs.Append(Finding{Level: level, Code: code, Message: fmt.Sprintf(format, args...), Fix: fix})
}

// levelOf returns the level of a finding for a forwarder's start; see Finding.Level.
func levelOf(blocks Operations) Level {
	if blocks&Start != 0 {
		return LevelFail
	}

	return LevelWarn
}

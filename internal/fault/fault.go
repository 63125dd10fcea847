package fault

import (
	"cmp"
	"strings"
)

// Class determines how the program reacts to a failure.
type Class uint8

const (
	// Transient failures can resolve without intervention and are retried indefinitely.
	Transient Class = iota + 1

	// Poison means that an event can never be published in its current form.
	Poison

	// Operator failures require manual intervention.
	Operator

	// Usage failures are invalid flags or configuration.
	Usage
)

// Error is a classified failure.
type Error struct {
	Class Class

	// Code identifies the kind of failure. It may be empty.
	Code Code

	// What describes the failure. It may be empty if Err is sufficient.
	What string

	// Hint is the next step: a command, a statement or a sentence. It may be empty.
	Hint string

	// Err is the underlying cause. It may be nil.
	Err error
}

// NewUsage returns an error for an invalid flag, key or value.
func NewUsage(what, hint string) *Error {
	return &Error{Class: Usage, What: what, Hint: hint}
}

// NewOperator returns an error that requires manual intervention.
func NewOperator(code Code, what, hint string, err error) *Error {
	return &Error{Class: Operator, Code: code, What: what, Hint: hint, Err: err}
}

// NewTransient returns an error that a retry may resolve.
func NewTransient(what, hint string, err error) *Error {
	return &Error{Class: Transient, What: what, Hint: hint, Err: err}
}

// Error returns a single line: What, followed by the cause unless What already includes it.
func (e *Error) Error() string {
	what := oneLine(e.What)
	if e.Err == nil {
		return what
	}

	cause := oneLine(e.Err.Error())

	switch {
	case what == "":
		return cause
	case strings.Contains(what, cause):
		return what
	default:
		return what + ": " + cause
	}
}

// Unwrap returns the cause.
func (e *Error) Unwrap() error { return e.Err }

// Describe returns the message and the hint for err, one line each. An error without a hint of its
// own gets a generic one if its kind has any, and otherwise defaultHint.
func Describe(err error, defaultHint string) (message, hint string) {
	classified := Classify(err)

	switch {
	case classified.Class == Usage:
		defaultHint = "outbox-cdc --help"
	case classified.Code == CodePostgresUnreachable:
		defaultHint = "check that PostgreSQL is running and that --database-url is correct"
	case classified.Code == CodeNATSUnreachable:
		defaultHint = "check that nats-server is running with JetStream enabled (-js), and that --nats-url is correct"
	}

	return classified.Error(), oneLine(cmp.Or(classified.Hint, defaultHint))
}

func oneLine(s string) string {
	return strings.Join(strings.Fields(s), " ")
}

package relay

import (
	"errors"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
)

// An [Error] matches at most one of these with [errors.Is]. If it matches neither, the failure is
// transient, and the call may be repeated.
var (
	// ErrInvalidConfig means that the [Config] must be changed.
	ErrInvalidConfig = errors.New("relay: invalid configuration")

	// ErrOperatorAction means that PostgreSQL or NATS is in a state that retrying does not resolve,
	// such as a missing privilege or a lost slot.
	ErrOperatorAction = errors.New("relay: operator action required")
)

// Error is the type of the errors of [Setup] and [Run].
type Error struct {
	// Code identifies the kind of failure as outbox-cdc check does, such as "slot-missing". It may be
	// empty. Only the codes that docs/reference/codes.md lists are stable.
	Code string

	// Message says what was observed. It contains no credentials.
	Message string

	// Hint is the next step: a command of the outbox-cdc program, an SQL statement or a sentence. Like
	// Message, it is meant to be read, and its wording may change. Both may name a flag of the program;
	// each field of [Config] says which flag it corresponds to.
	Hint string

	class fault.Class
	cause error
}

func newError(err error, message, hint string) *Error {
	classified := fault.Classify(err)

	return &Error{Code: string(classified.Code), Message: message, Hint: hint, class: classified.Class, cause: err}
}

// Error returns the message and the hint on one line.
func (e *Error) Error() string {
	return "relay: " + e.Message + " (hint: " + e.Hint + ")"
}

// Is reports whether target is the one of [ErrInvalidConfig] and [ErrOperatorAction] that describes e.
func (e *Error) Is(target error) bool {
	switch e.class {
	case fault.Usage:
		return target == ErrInvalidConfig
	case fault.Operator, fault.Poison:
		return target == ErrOperatorAction
	default:
		return false
	}
}

// Unwrap returns the cause, which may wrap an error of pgx, nats.go or Config.DatabasePassword.
func (e *Error) Unwrap() error {
	return e.cause
}

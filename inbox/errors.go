package inbox

import (
	"errors"
)

// Errors that callers can test for with [errors.Is].
var (
	// ErrInvalidConfig indicates an invalid argument or Config field, or a pool or JetStream
	// consumer whose settings are incompatible with the Config.
	ErrInvalidConfig = errors.New("invalid configuration")

	// ErrSchemaOutdated is returned by Consumer.Run if the inbox tables need to be migrated.
	ErrSchemaOutdated = errors.New("the inbox schema is missing or too old")

	// ErrHandlerStuck is returned by Consumer.Run if a handler has outlived Config.HandlerTimeout by
	// Config.ShutdownTimeout, or if a shutdown gave up waiting for one. The program should exit: the
	// handler still occupies a connection, so closing the pool would block.
	ErrHandlerStuck = errors.New("a handler is still running after its context was canceled")

	// ErrTxEnded is returned to a Handler that calls Commit or Rollback on its transaction.
	ErrTxEnded = errors.New("the transaction belongs to the consumer: a handler must not end it")
)

// Permanent marks a handler's error as one that retrying cannot fix, so that the event becomes a
// dead letter immediately. Permanent(nil) returns nil.
func Permanent(err error) error {
	if err == nil {
		return nil
	}

	return &permanentError{err}
}

type permanentError struct{ error }

func (e *permanentError) Unwrap() error { return e.error }

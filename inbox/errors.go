package inbox

import (
	"context"
	"errors"
	"fmt"
	"net/http"

	"github.com/jackc/pgerrcode"
	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/pg"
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

// Failures that are due to PostgreSQL or to another transaction, rather than to the event.
var (
	errLocked         = errors.New("another transaction has locked the event or its aggregate")
	errDatabaseDown   = errors.New("the database is unavailable")
	errConnectionLost = errors.New("the connection was lost")
	errTransient      = errors.New("transient failure")
	errReadOnly       = errors.New("the session is read-only")

	errPreparedStatements = fmt.Errorf("%w: the session does not keep prepared statements, as behind PgBouncer: "+
		"add default_query_exec_mode=cache_describe to the database URL", ErrInvalidConfig)
)

// isConflict reports whether PostgreSQL aborted a transaction in favor of a concurrent one.
func isConflict(err error) bool {
	code := pg.SQLState(err)
	return code == pgerrcode.SerializationFailure || code == pgerrcode.DeadlockDetected
}

// isOutage reports whether err is due to the state of the database rather than to the statement.
func isOutage(err error) bool {
	if errors.Is(err, errDatabaseDown) || errors.Is(err, errConnectionLost) {
		return true
	}

	switch code := pg.SQLState(err); code {
	case pgerrcode.ReadOnlySQLTransaction, pgerrcode.AdminShutdown, pgerrcode.CrashShutdown, pgerrcode.CannotConnectNow:
		return true
	default:
		return pgerrcode.IsConnectionException(code) || pgerrcode.IsInsufficientResources(code)
	}
}

// timeoutAsLocked converts a client-side or server-side timeout to errLocked. It is meant for
// statements so cheap that a row lock is the likely reason for any delay.
func timeoutAsLocked(err error) error {
	code := pg.SQLState(err)
	serverTimeout := code == pgerrcode.LockNotAvailable || code == pgerrcode.QueryCanceled

	if serverTimeout || errors.Is(err, context.DeadlineExceeded) {
		return errLocked
	}

	return err
}

// isFatalAtStart reports whether a JetStream request failed for a reason that waiting cannot fix.
func isFatalAtStart(err error) bool {
	if isFatal(err) {
		return true
	}

	// The client's own errors, such as an invalid subject, have no API error.
	jsErr, ok := errors.AsType[jetstream.JetStreamError](err)
	if !ok {
		return false
	}

	apiErr := jsErr.APIError()
	if apiErr == nil || apiErr.ErrorCode == jetstream.JSErrCodeJetStreamNotEnabledForAccount {
		return true
	}

	return apiErr.Code != http.StatusServiceUnavailable && apiErr.Code != http.StatusTooManyRequests
}

// isFatal reports whether a running consumer must stop. It is narrower than isFatalAtStart, because a
// server that is restarting can return all kinds of errors.
func isFatal(err error) bool {
	return errors.Is(err, ErrInvalidConfig) ||
		errors.Is(err, jetstream.ErrConsumerNotFound) ||
		errors.Is(err, jetstream.ErrStreamNotFound) ||
		errors.Is(err, nats.ErrConnectionClosed)
}

package fault

import (
	"crypto/tls"
	"errors"

	"github.com/jackc/pgerrcode"
	"github.com/jackc/pgx/v5/pgconn"
)

// Classify returns the first [Error] in err's chain. An error that no operation has classified is
// transient, unless it is a response of PostgreSQL that a retry would only repeat.
func Classify(err error) *Error {
	if classified, ok := errors.AsType[*Error](err); ok {
		return classified
	}

	if serverErr, ok := errors.AsType[*pgconn.PgError](err); ok {
		return classifySQLState(serverErr.Code, err)
	}

	if _, ok := errors.AsType[*tls.CertificateVerificationError](err); ok {
		const hint = "in --database-url, set sslrootcert to the server's CA and use a host name that its certificate lists"

		return NewOperator(CodePostgres, "", hint, err)
	}

	return NewTransient("", "", err)
}

// classifySQLState does not know what a statement was for, so it gives no hint: undefined_object,
// for example, may be about a slot, a publication or a role. The exception is a rejected login,
// which a pool reports through whichever statement needed a new connection.
func classifySQLState(state string, err error) *Error {
	switch {
	case state == pgerrcode.InvalidPassword:
		return NewOperator(CodePostgresLogin, "", "check the user and password in --database-url or the password file", err)

	case state == pgerrcode.InvalidAuthorizationSpecification:
		return NewOperator(CodePostgresLogin, "", "check the user in --database-url, and that pg_hba.conf admits it", err)

	case isTransientSQLState(state):
		return &Error{Class: Transient, Code: CodePostgres, Err: err}

	default:
		return NewOperator(CodePostgres, "", "", err)
	}
}

func isTransientSQLState(state string) bool {
	// PostgreSQL 17 added this SQLSTATE.
	const transactionTimeout = "25P04"

	switch state {
	case pgerrcode.ReadOnlySQLTransaction,
		pgerrcode.IdleInTransactionSessionTimeout,
		transactionTimeout,
		pgerrcode.ObjectInUse,
		pgerrcode.LockNotAvailable:
		return true

	// The other system errors are transient, but a retry does not bring back a missing file.
	case pgerrcode.UndefinedFile:
		return false
	}

	return pgerrcode.IsConnectionException(state) ||
		pgerrcode.IsTransactionRollback(state) ||
		pgerrcode.IsInsufficientResources(state) ||
		pgerrcode.IsOperatorIntervention(state) ||
		pgerrcode.IsSystemError(state)
}

// NeedsNewSlot reports whether replacing the slot resolves err.
func NeedsNewSlot(err error) bool {
	return err != nil && Classify(err).Code.NeedsNewSlot()
}

// IsTransient reports whether err is a failure that a retry may resolve.
func IsTransient(err error) bool {
	return err != nil && Classify(err).Class == Transient
}

// Is reports whether err is a failure with the code.
func Is(err error, code Code) bool {
	return err != nil && Classify(err).Code == code
}

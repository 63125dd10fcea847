package fault

import "github.com/jackc/pgerrcode"

// hintGrants prints the statements that grant the missing privileges.
const hintGrants = HintCheck + " # prints the missing grants"

// classifySQLState classifies an error that PostgreSQL reported. An unknown SQLSTATE requires an
// operator.
func classifySQLState(state string, err error) *Error {
	switch state {
	case pgerrcode.UndefinedObject, // The slot or publication is missing, or the slot predates the publication.
		pgerrcode.ObjectNotInPrerequisiteState, // The slot was invalidated.
		pgerrcode.UndefinedFile:                // The WAL was removed.
		return NewOperator(CodeSlotUnreadable, "", HintRecover, err)
	case pgerrcode.ProtocolViolation:
		// PgBouncer reports all of its own errors this way, such as an unsupported startup parameter.
		return poolerError(err)
	case pgerrcode.FeatureNotSupported:
		return NewOperator(CodePostgres, "", HintCheck, err)
	case pgerrcode.InvalidPassword:
		return NewOperator(CodePostgresLogin, "", "check the user and password in --database-url or the password file", err)
	case pgerrcode.InvalidAuthorizationSpecification:
		return NewOperator(CodePostgresLogin, "", "check the user in --database-url, and that pg_hba.conf admits it", err)
	case pgerrcode.InsufficientPrivilege:
		return NewOperator(CodePostgres, "", hintGrants, err)
	case pgerrcode.InvalidCatalogName:
		return NewOperator(CodePostgres, "", "correct the name of the database in --database-url, or create it", err)
	case pgerrcode.UndefinedTable:
		return NewOperator(CodePostgres, "", "outbox-cdc setup", err)
	}

	if isTransientSQLState(state) {
		return &Error{Class: Transient, Code: CodePostgres, Err: err}
	}

	return NewOperator(CodePostgres, "", "", err)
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
	}

	return pgerrcode.IsConnectionException(state) ||
		pgerrcode.IsTransactionRollback(state) ||
		pgerrcode.IsInsufficientResources(state) ||
		pgerrcode.IsOperatorIntervention(state) ||
		pgerrcode.IsSystemError(state)
}

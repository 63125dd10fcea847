package fault

import (
	"crypto/tls"
	"errors"

	"github.com/jackc/pgerrcode"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/replication"
)

const (
	//nolint:gosec // The password is a placeholder.
	hintDatabaseURL = "write postgres://user:password@host:5432/database, with special characters percent-encoded"
	hintPooler      = "connect to PostgreSQL directly: set --database-url to the server's own host and port"
	hintRootCert    = "in --database-url, set sslrootcert to the server's CA and use a host name that its certificate lists"
)

// classifyPostgres classifies the errors of PostgreSQL and of the packages pg, replication and
// decode. It returns nil for any other error.
func classifyPostgres(err error) *Error {
	switch {
	case errors.Is(err, pg.ErrInvalidURL):
		return &Error{Class: Usage, What: "--database-url", Hint: hintDatabaseURL, Err: err}
	case errors.Is(err, pg.ErrUnsupportedOption):
		return &Error{Class: Usage, What: "--database-url", Hint: "remove the option", Err: err}
	case errors.Is(err, pg.ErrPooler), errors.Is(err, replication.ErrNotReplicationConnection):
		return poolerError(err)
	case errors.Is(err, decode.ErrInvalidMessage):
		return NewOperator(CodePostgres, "", HintCheck, err)
	}

	if missing, ok := errors.AsType[*decode.MissingColumnError](err); ok {
		return NewOperator(CodePostgres, "", "--columns "+missing.Field+"=COLUMN", err)
	}

	if _, ok := errors.AsType[*replication.NoticeError](err); ok {
		return NewOperator(CodeSlotUnreadable, "", HintRecover, err)
	}

	if classified := classifyConnectError(err); classified != nil {
		return classified
	}

	if state := pg.SQLState(err); state != "" {
		return classifySQLState(state, err)
	}

	return nil
}

// classifyConnectError classifies the failures that have a special meaning while connecting. On an
// established connection, some of the same SQLSTATEs mean that the slot is lost.
func classifyConnectError(err error) *Error {
	_, failedDirectly := errors.AsType[*pg.ConnectError](err)
	_, failedInPool := errors.AsType[*pgconn.ConnectError](err)

	if !failedDirectly && !failedInPool {
		return nil
	}

	if _, ok := errors.AsType[*tls.CertificateVerificationError](err); ok {
		return NewOperator(CodePostgres, "", hintRootCert, err)
	}

	switch pg.SQLState(err) {
	case pgerrcode.ObjectNotInPrerequisiteState:
		return NewOperator(CodePostgres, "", "ALTER DATABASE name ALLOW_CONNECTIONS true; -- as its owner", err)
	case pgerrcode.InsufficientPrivilege:
		return NewOperator(CodePostgres, "", connectPrivilegeHint(err), err)
	case pgerrcode.UndefinedObject, pgerrcode.CantChangeRuntimeParam:
		return NewOperator(CodePostgres, "", "remove the rejected setting from --database-url", err)
	default:
		return nil
	}
}

func poolerError(err error) *Error {
	return NewOperator(CodePooler, "this looks like a connection pooler", hintPooler, err)
}

// connectPrivilegeHint distinguishes the two privileges that a connection needs. Their errors share
// an SQLSTATE.
func connectPrivilegeHint(err error) string {
	if serverErr, ok := errors.AsType[*pgconn.PgError](err); ok && serverErr.Routine == "CheckMyDatabase" {
		return "have the owner of the database grant CONNECT on it to the user in --database-url"
	}

	return hintGrants
}

package pg

import (
	"errors"
	"slices"
	"strings"

	"github.com/jackc/pgerrcode"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
)

var (
	// ErrInvalidURL means that the connection string is malformed or names an unreadable file.
	ErrInvalidURL = errors.New("not a valid connection string")

	// ErrUnsupportedOption means that pgx does not implement an option that is unsafe to ignore.
	ErrUnsupportedOption = errors.New("unsupported connection option")

	// ErrPooler means that a connection pooler, such as PgBouncer, has accepted the connection.
	ErrPooler = errors.New("the session's process ID differs from the one in the handshake")
)

// SQLState returns the SQLSTATE of the server error in err's chain, for comparison with the
// constants of pgerrcode. It returns "" if there is none, as after a network failure.
func SQLState(err error) string {
	if serverErr, ok := errors.AsType[*pgconn.PgError](err); ok {
		return serverErr.Code
	}

	return ""
}

// ConnectError reports that no host accepted the connection.
type ConnectError struct {
	// Err joins the errors of all attempts.
	Err error
}

// newConnectError discards pgx's own wrapper, which holds the whole configuration. It classifies the
// SQLSTATEs that have a special meaning while connecting.
func newConnectError(err error) error {
	if wrapper, ok := errors.AsType[*pgconn.ConnectError](err); ok {
		err = wrapper.Unwrap()
	}
	err = &ConnectError{Err: err}

	serverErr, ok := errors.AsType[*pgconn.PgError](err)
	if !ok {
		return err
	}

	var hint string

	switch serverErr.Code {
	case pgerrcode.ProtocolViolation:
		// PgBouncer reports all of its own errors this way, such as an unsupported startup parameter.
		return PoolerError(err)

	case pgerrcode.InvalidCatalogName:
		hint = "correct the name of the database in --database-url, or create it"

	case pgerrcode.ObjectNotInPrerequisiteState:
		hint = "ALTER DATABASE name ALLOW_CONNECTIONS true; -- as its owner"

	case pgerrcode.UndefinedObject, pgerrcode.CantChangeRuntimeParam:
		hint = "remove the rejected setting from --database-url"

	case pgerrcode.InsufficientPrivilege:
		// A replication connection needs a second privilege, whose error has the same SQLSTATE.
		if serverErr.Routine == "CheckMyDatabase" {
			hint = "have the owner of the database grant CONNECT on it to the user in --database-url"
		}

	default:
		return err
	}

	return fault.NewOperator(fault.CodePostgres, "", hint, err)
}

// PoolerError classifies an error that shows a connection pooler to be in between.
func PoolerError(err error) error {
	const hint = "connect to PostgreSQL directly: set --database-url to the server's own host and port"

	return fault.NewOperator(fault.CodePooler, "this looks like a connection pooler", hint, err)
}

// invalidURLError wraps [ErrInvalidURL] or [ErrUnsupportedOption]. Only its classification names the flag,
// because package replication also returns it to other programs.
type invalidURLError struct{ error }

func (e invalidURLError) Unwrap() error { return e.error }

// As implements [errors.As] for a [*fault.Error].
func (e invalidURLError) As(target any) bool {
	classified, isFault := target.(**fault.Error)
	if !isFault {
		return false
	}

	//nolint:gosec // The password is a placeholder.
	hint := "write postgres://user:password@host:5432/database, with special characters percent-encoded"
	if errors.Is(e.error, ErrUnsupportedOption) {
		hint = "remove the option"
	}

	*classified = &fault.Error{Class: fault.Usage, What: "--database-url", Hint: hint, Err: e.error}

	return true
}

// Error lists each distinct failure once, because pgx may try a host both with and without TLS.
func (e *ConnectError) Error() string {
	attempts := strings.Split(e.Err.Error(), "\n")
	slices.Sort(attempts)

	return "connect to PostgreSQL: " + strings.Join(slices.Compact(attempts), "; ")
}

// Unwrap returns the errors of the attempts.
func (e *ConnectError) Unwrap() error { return e.Err }

package pg

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"slices"

	"github.com/jackc/pgerrcode"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
)

// The errors of [Connect] that callers can test for with [errors.Is].
var (
	// ErrInvalidURL means that the connection string is malformed or names an unreadable file.
	ErrInvalidURL = errors.New("not a valid connection string")

	// ErrUnsupportedOption means that pgx does not implement an option that may be unsafe to ignore.
	ErrUnsupportedOption = errors.New("unsupported connection option")

	// ErrPooler means that a connection pooler, such as PgBouncer, has accepted the connection.
	ErrPooler = errors.New("the session's process ID differs from the one in the handshake")
)

// SQLState returns the SQLSTATE of the server error in err's chain, which is one of the
// constants of pgerrcode. It returns "" if there is none, as after a network failure.
func SQLState(err error) string {
	if serverErr, ok := errors.AsType[*pgconn.PgError](err); ok {
		return serverErr.Code
	}

	return ""
}

// newConnectError gives a failure to connect its class, code and hint: an unreachable server is retried,
// whereas a database that does not exist needs an operator. It discards pgx's own wrapper, which holds
// the whole configuration, including the password.
func newConnectError(err error) error {
	database := "DATABASE"

	if wrapper, ok := errors.AsType[*pgconn.ConnectError](err); ok {
		database = ReadableIdentifier(cmp.Or(wrapper.Config.Database, wrapper.Config.User))
		err = wrapper.Unwrap()
	}
	err = &ConnectError{Err: err}

	serverErr, ok := errors.AsType[*pgconn.PgError](err)
	if !ok || isUnavailable(serverErr.Code) {
		return unreachable(err)
	}

	var hint string

	switch serverErr.Code {
	case pgerrcode.ProtocolViolation:
		// PgBouncer reports all of its own errors this way, such as an unsupported startup parameter.
		return PoolerError(err)

	case pgerrcode.InvalidCatalogName:
		hint = "correct the name of the database in --database-url, or create it"

	case pgerrcode.ObjectNotInPrerequisiteState:
		hint = "ALTER DATABASE " + database + " ALLOW_CONNECTIONS true; -- as its owner, from another database"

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

// explainMissingURL rewords the failure of a connection for which nothing was configured. pgx then
// tries a local server, and its error would not tell the user that DATABASE_URL is unset.
func (c Config) explainMissingURL(err error) error {
	isSet := func(variable string) bool { return os.Getenv(variable) != "" }

	isConfigured := c.URL != "" || slices.ContainsFunc([]string{"PGHOST", "PGPORT", "PGDATABASE", "PGUSER", "PGSERVICE"}, isSet)
	if isConfigured {
		return err
	}

	explained := *fault.Classify(err)
	explained.What = "no database is configured"
	explained.Hint = "export DATABASE_URL=postgres://USER@HOST/DATABASE"

	return &explained
}

// isUnavailable reports whether an SQLSTATE means that the server is starting, stopping or has dropped the connection.
func isUnavailable(state string) bool {
	return state == pgerrcode.AdminShutdown || state == pgerrcode.CrashShutdown || state == pgerrcode.CannotConnectNow
}

// unreachable gives an error the code for an outage, unless it has a more specific classification.
func unreachable(err error) error {
	if _, isClassified := errors.AsType[*fault.Error](err); isClassified || !fault.IsTransient(err) {
		return err
	}

	return &fault.Error{Class: fault.Transient, Code: fault.CodePostgresUnreachable, Err: err}
}

// Explain classifies the error of a statement if its connection was lost or, in a [Pool], could not be opened.
// It returns any other error unchanged.
func Explain(err error) error {
	if _, isClassified := errors.AsType[*fault.Error](err); isClassified || err == nil {
		return err
	}

	if _, isExplained := errors.AsType[*ConnectError](err); isExplained {
		return err
	}

	if _, isConnecting := errors.AsType[*pgconn.ConnectError](err); isConnecting {
		return newConnectError(err)
	}

	if cause := fault.NetworkCause(err); cause != "" {
		return &fault.Error{Class: fault.Transient, Code: fault.CodePostgresUnreachable, Err: wordedError{"PostgreSQL: " + cause, err}}
	}

	if isUnavailable(SQLState(err)) {
		return unreachable(fmt.Errorf("PostgreSQL: %w", err))
	}

	return err
}

// wordedError replaces the driver's text.
type wordedError struct {
	text string
	err  error
}

func (e wordedError) Error() string { return e.text }
func (e wordedError) Unwrap() error { return e.err }

// PoolerError classifies an error that shows a connection pooler to be in between.
func PoolerError(err error) error {
	const hint = "connect to PostgreSQL directly: set --database-url to the server's own host and port"

	return fault.NewOperator(fault.CodePooler, "this looks like a connection pooler", hint, err)
}

// invalidURLError wraps [ErrInvalidURL] or [ErrUnsupportedOption]. Its text does not mention
// --database-url, because package replication also returns it to programs that have no such flag.
// Our commands get the flag and a hint when fault.Classify calls As.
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
		hint = "remove the option, or use its libpq form, as in postgres://user@host:5432/database?sslmode=require"
	}

	*classified = &fault.Error{Class: fault.Usage, What: "--database-url", Hint: hint, Err: e.error}

	return true
}

package pg

import (
	"errors"
	"slices"
	"strings"

	"github.com/jackc/pgx/v5/pgconn"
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

// newConnectError discards pgx's own wrapper, which holds the whole configuration.
func newConnectError(err error) error {
	if wrapper, ok := errors.AsType[*pgconn.ConnectError](err); ok {
		err = wrapper.Unwrap()
	}

	return &ConnectError{Err: err}
}

// Error lists each distinct failure once, because pgx may try a host both with and without TLS.
func (e *ConnectError) Error() string {
	attempts := strings.Split(e.Err.Error(), "\n")
	slices.Sort(attempts)

	return "connect to PostgreSQL: " + strings.Join(slices.Compact(attempts), "; ")
}

// Unwrap returns the errors of the attempts.
func (e *ConnectError) Unwrap() error { return e.Err }

package replication

import (
	"crypto/tls"
	"errors"
	"slices"
	"strings"

	"github.com/jackc/pgx/v5/pgconn"
)

const (
	stateUndefinedObject = "42704"
	stateSyntaxError     = "42601"
	stateCannotChangeNow = "55P02"
	stateNotReady        = "55000"
)

// SQLState returns the SQLSTATE of the server's answer in err's chain, or "" when
// the failure did not come from the server (a refused or broken connection).
func SQLState(err error) string {
	var answer *pgconn.PgError
	if errors.As(err, &answer) {
		return answer.Code
	}
	return ""
}

// hintedError is an error that a person must fix.
type hintedError struct {
	err  error
	hint string
}

func (e *hintedError) Error() string { return e.err.Error() }
func (e *hintedError) Unwrap() error { return e.err }

// Hint returns the next step.
func (e *hintedError) Hint() string { return e.hint }

// refusedError says why no server took the connection.
type refusedError struct{ err error }

// Error names each attempt once. pgx tries a host several times, with TLS and without.
func (e *refusedError) Error() string {
	attempts := strings.Split(e.err.Error(), "\n")
	slices.Sort(attempts)
	return "connect to PostgreSQL: " + strings.Join(slices.Compact(attempts), "; ")
}

func (e *refusedError) Unwrap() error { return e.err }

// connectError leaves out what pgx repeats of the connection string.
func connectError(err error) error {
	var connect *pgconn.ConnectError
	if errors.As(err, &connect) {
		err = connect.Unwrap()
	}
	err = &refusedError{err}
	var certificate *tls.CertificateVerificationError
	switch state := SQLState(err); {
	case errors.As(err, &certificate):
		return &hintedError{err,
			"give sslrootcert in --database-url the authority that signed the server's certificate, and as host a name in it"}
	case state == stateNotReady:
		return &hintedError{err, "ALTER DATABASE name ALLOW_CONNECTIONS true"}
	case state == stateUndefinedObject || state == stateCannotChangeNow:
		return &hintedError{err, "remove the setting that the server names from --database-url"}
	}
	return err
}

// NoticeError is a warning that the server sent inside the stream. PostgreSQL 18
// reports a missing publication in no other way, while it drops the rows.
type NoticeError struct {
	Severity   string
	SQLState   string
	Message    string
	SourceFile string // of the server
}

// SkipsPublication reports whether the server leaves out a publication, and with it the rows. The server warns with
// the same SQLSTATE of a standby in synchronized_standby_slots that is away.
func (e *NoticeError) SkipsPublication() bool {
	return e.SQLState == stateNotReady && e.SourceFile == "pgoutput.c"
}

// Error returns the server's words.
func (e *NoticeError) Error() string { return e.Severity + " " + e.SQLState + ": " + e.Message }

// Hint returns the command that replaces the slot.
func (e *NoticeError) Hint() string { return "outbox-cdc recover" }

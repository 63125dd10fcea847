package pg

import (
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"regexp"
	"slices"
	"strings"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
)

// ConnectError reports that no host accepted the connection.
//
// pgx returns one error for each attempt. A host with two addresses, each tried with and without TLS,
// can yield four. ConnectError reduces them to one cause per host.
type ConnectError struct {
	// Err joins the errors of all attempts.
	Err error
}

// Error gives one cause per host, as in "db1:5432: connection refused; db2:5432: still a standby".
func (e *ConnectError) Error() string {
	var hosts []attempt

	for _, err := range leaves(e.Err) {
		next := describeAttempt(err)

		switch i := slices.IndexFunc(hosts, func(a attempt) bool { return a.host == next.host }); {
		case i < 0:
			hosts = append(hosts, next)
		case next.progress > hosts[i].progress:
			hosts[i] = next
		}
	}

	clauses := make([]string, len(hosts))
	for i, a := range hosts {
		clauses[i] = strings.TrimPrefix(a.host+": "+a.cause, ": ")
	}

	return "connect to PostgreSQL: " + strings.Join(clauses, "; ")
}

// Unwrap returns the errors of the attempts.
func (e *ConnectError) Unwrap() error { return e.Err }

// leaves returns the errors that err joins, or else err itself.
func leaves(err error) []error {
	for inner := err; inner != nil; inner = errors.Unwrap(inner) {
		if joined, ok := inner.(interface{ Unwrap() []error }); ok {
			return joined.Unwrap()
		}
	}

	return []error{err}
}

// attempt is one failure to connect.
type attempt struct {
	// host is empty if the failure concerns no particular one.
	host     string
	cause    string
	progress progress
}

// progress is how far an attempt has got. For each host, the attempt that got furthest is reported.
type progress uint8

const (
	// declinedTLS ranks lowest, because with sslmode=prefer pgx then tries again without TLS.
	declinedTLS progress = iota

	// notReached is a network failure, such as a refused connection.
	notReached

	// reached is any other failure, such as a rejected password.
	reached
)

// pgx exports neither the host of an attempt nor the errors for the two causes below, so they are
// taken from its text, such as "10.0.0.5:5432 (db1): server refused TLS connection". That affects
// only the wording.
var attemptPattern = regexp.MustCompile(`(?s)^(\S+) \(([^)]*)\): (.*)$`)

const (
	declinedTLSText = "server refused TLS connection"
	readOnlyText    = "read only connection"
)

func describeAttempt(err error) attempt {
	a := attempt{cause: err.Error(), progress: reached}

	if match := attemptPattern.FindStringSubmatch(a.cause); match != nil {
		a.host = hostOf(match[1], match[2])
		a.cause = match[3]
	} else if dnsErr, ok := errors.AsType[*net.DNSError](err); ok {
		a.host = dnsErr.Name
	}

	serverErr, isServerErr := errors.AsType[*pgconn.PgError](err)
	certErr, isCertErr := errors.AsType[*tls.CertificateVerificationError](err)

	switch networkCause := fault.NetworkCause(err); {
	case isServerErr:
		a.cause = fmt.Sprintf("%s (SQLSTATE %s)", serverErr.Message, serverErr.Code)
	case isCertErr:
		a.cause = "the server's certificate is not accepted: " + certErr.Err.Error()
	case errors.Is(err, errNotTried):
		a.cause = errNotTried.Error()
	case errors.Is(err, ErrOtherServer):
		a.cause = ErrOtherServer.Error()
	case strings.HasSuffix(a.cause, readOnlyText):
		a.cause = "still a standby"
	case strings.HasSuffix(a.cause, declinedTLSText):
		a.cause = "the server does not offer TLS"
		a.progress = declinedTLS
	case networkCause != "":
		a.cause = networkCause
		a.progress = notReached
	}

	return a
}

// hostOf combines the name of a host with the port of the address that it has resolved to.
func hostOf(address, name string) string {
	_, port, err := net.SplitHostPort(address)
	if err != nil {
		return address // It is a Unix socket.
	}

	return net.JoinHostPort(name, port)
}

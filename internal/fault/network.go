package fault

import (
	"context"
	"errors"
	"io"
	"net"
	"os"
	"syscall"
)

// This file recognizes a server that is unreachable, and words that for an operator.

// NetworkCause says in a few words, such as "connection refused", how the network has failed. It returns ""
// for any other error.
func NetworkCause(err error) string {
	if dnsErr, ok := errors.AsType[*net.DNSError](err); ok {
		if dnsErr.IsNotFound {
			return "no such host"
		}

		return "the host name cannot be resolved"
	}

	switch {
	case errors.Is(err, context.DeadlineExceeded), errors.Is(err, os.ErrDeadlineExceeded):
		return "no response in time"
	case errors.Is(err, io.EOF), errors.Is(err, io.ErrUnexpectedEOF), errors.Is(err, syscall.ECONNRESET), errors.Is(err, syscall.EPIPE):
		return "the server closed the connection"
	}

	// A file, such as a certificate, can fail with the same numbers.
	errno, hasErrno := errors.AsType[syscall.Errno](err)
	if _, isNetwork := errors.AsType[*net.OpError](err); isNetwork && hasErrno {
		return errno.Error()
	}

	return ""
}

// IsUnreachable reports whether the code means that a server does not respond, or is starting or stopping.
func (c Code) IsUnreachable() bool {
	return c == CodePostgresUnreachable || c == CodeNATSUnreachable
}

// HintElection accompanies [CodeNATSUnreachable] if the connection works, but JetStream appears to have no leader.
const HintElection = "JetStream may be electing a leader; if this persists, start the servers of the NATS cluster that are down"

// IsElection reports whether the failure has [HintElection], which a leader's stored report also preserves.
func (e *Error) IsElection() bool {
	return e.Hint == HintElection
}

// AsOutage returns the failure of a server that this process has used before. Its configuration is known to
// work, so a hint about that would send the operator the wrong way. Other failures are returned unchanged.
func (e *Error) AsOutage() *Error {
	if e.IsElection() {
		return e
	}

	outage := *e

	switch e.Code {
	case CodeNATSUnreachable:
		outage.Hint = "see the log of nats-server; this process reconnects automatically"
	case CodePostgresUnreachable:
		outage.Hint = "see the log of PostgreSQL; this process reconnects automatically"
	default:
	}

	return &outage
}

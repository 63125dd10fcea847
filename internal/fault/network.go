package fault

import (
	"context"
	"errors"
	"io"
	"net"
	"os"
	"syscall"
)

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

package pg

import (
	"context"
	"io"
	"net"
	"strconv"
	"sync/atomic"
	"time"

	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgproto3"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
)

// A watchdog ends a request whose server has stopped responding.
//
// A deadline cannot do that, because creating a slot or comparing a table may take any time on a healthy
// server. TCP keepalives cannot either, because the kernel of a frozen server still answers them, and so does a proxy.
// So when a read or a write has made no progress for three seconds, the watchdog asks the same server over
// another connection whether the session is still working. If the server fails to confirm that twice
// in a row, the watchdog closes the socket, about 13 seconds after the last progress.
//
// The watchdog has a goroutine only during such a wait, and the goroutine ends with the wait.
type watchdog struct {
	// session is nil until the connection is established. Until then, the timeout for connecting applies.
	session atomic.Pointer[watchedSession]

	hasClosed atomic.Bool
}

// watchedSession is what a watchdog needs to know about an established connection.
type watchedSession struct {
	target Config
	route  route
	pid    uint32
}

const (
	// firstInquiryAfter is longer than all but a few statements take, so that inquiries are rare.
	firstInquiryAfter = 3 * time.Second
	inquiryInterval   = 5 * time.Second

	// maxFailedInquiries tolerates one inquiry that an overloaded server is too slow for.
	maxFailedInquiries = 2

	// inquiryName differs from the application_name of a forwarder, by which the status counts forwarders.
	inquiryName = "outbox-cdc-watchdog"

	// maxWriteBytes makes the progress of a large write visible on a slow network.
	maxWriteBytes = 64 << 10
)

// noResponseError is a [net.Error] that reports a timeout, because pgx may replace any other error with "conn closed".
type noResponseError struct{}

func (noResponseError) Timeout() bool   { return true }
func (noResponseError) Temporary() bool { return false }
func (e noResponseError) Error() string { return e.Unwrap().Error() }

func (noResponseError) Unwrap() error {
	return &fault.Error{Class: fault.Transient, Code: fault.CodePostgresUnreachable, What: "PostgreSQL has stopped responding"}
}

// start tells the watchdog that the connection is established.
func (w *watchdog) start(session watchedSession) {
	w.session.Store(&session)
}

// watch returns a function like build whose frontend is watched. The socket itself is not a suitable place:
// after a slow write, pgx may leave a goroutine reading from the socket although no request is waiting.
func (w *watchdog) watch(build pgconn.BuildFrontendFunc) pgconn.BuildFrontendFunc {
	return func(reader io.Reader, writer io.Writer) *pgproto3.Frontend {
		watched := watchedStream{watchdog: w, reader: reader, writer: writer}

		return build(watched, watched)
	}
}

// limitCancelRequests returns a function like dial for which a request to cancel a statement, which is what
// pgx dials for once the connection is established, ends after cancelTimeout. pgx itself would wait 15 seconds.
func (w *watchdog) limitCancelRequests(dial pgconn.DialFunc) pgconn.DialFunc {
	return func(ctx context.Context, network, address string) (net.Conn, error) {
		if w.session.Load() == nil {
			return dial(ctx, network, address)
		}

		deadline := time.Now().Add(cancelTimeout)

		ctx, cancel := context.WithDeadline(ctx, deadline)
		defer cancel()

		socket, err := dial(ctx, network, address)
		if err != nil {
			return nil, err
		}

		_ = socket.SetDeadline(deadline) // A socket that rejects this is closed already.

		return socket, nil
	}
}

type watchedStream struct {
	watchdog *watchdog
	reader   io.Reader
	writer   io.Writer
}

func (s watchedStream) Read(buffer []byte) (int, error) {
	return s.watchdog.transfer(s.reader.Read, buffer)
}

func (s watchedStream) Write(data []byte) (written int, err error) {
	for written < len(data) && err == nil {
		var n int

		n, err = s.watchdog.transfer(s.writer.Write, data[written:min(written+maxWriteBytes, len(data))])
		written += n
	}

	return written, err
}

// transfer runs one read or write.
func (w *watchdog) transfer(readOrWrite func([]byte) (int, error), data []byte) (int, error) {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()

	timer := time.AfterFunc(firstInquiryAfter, func() { w.inquireUntilDone(ctx) })

	n, err := readOrWrite(data)
	hasWaited := !timer.Stop()

	// The deadline of the caller, too, may have ended the wait.
	if session := w.session.Load(); session != nil && hasWaited && err != nil {
		avoidHost(session.target, session.route.address)
	}

	if err != nil && w.hasClosed.Load() {
		return n, noResponseError{}
	}

	return n, err
}

// inquireUntilDone closes the socket unless the server keeps confirming that the session is working.
func (w *watchdog) inquireUntilDone(ctx context.Context) {
	session := w.session.Load()
	if session == nil {
		return
	}

	// Counting inquiries rather than seconds keeps a suspended process from blaming the server when it resumes.
	for failures := 0; failures < maxFailedInquiries; {
		next := time.After(inquiryInterval)

		failures++
		if session.mayBeWorking(ctx) {
			failures = 0
		}

		select {
		case <-next:
		case <-ctx.Done():
		}

		if ctx.Err() != nil {
			return
		}
	}

	w.hasClosed.Store(true)
	_ = session.route.socket.Close() // The read or write reports the failure.
}

// isWorkingSQL is false if the session does not exist, as when a virtual IP address has moved to another server.
// It is also false if the session is idle, because the network has then lost the request or the response.
// The statement runs under the user's search_path, so every name in it is qualified.
const isWorkingSQL = `
	SELECT EXISTS (SELECT FROM pg_catalog.pg_stat_get_activity($1::pg_catalog.int4)
	               WHERE state IS NULL OR NOT pg_catalog.starts_with(state, 'idle'))`

// mayBeWorking is false if the server does not respond, or denies that the session is working. A server that
// refuses the inquiry, for example because it has too many connections, gets the benefit of the doubt.
func (s *watchedSession) mayBeWorking(ctx context.Context) bool {
	connConfig, err := s.target.baseConfig(ctx, inquiryName)
	if err != nil {
		return true
	}

	if err := s.route.follow(connConfig); err != nil {
		return true
	}

	ctx, cancel := context.WithTimeout(ctx, connConfig.ConnectTimeout)
	defer cancel()

	conn, err := pgconn.ConnectConfig(ctx, &connConfig.Config)
	if err != nil {
		return !isNetworkFailure(err)
	}
	defer conn.Close(ctx) //nolint:errcheck // The socket is closed either way.

	pid := strconv.FormatUint(uint64(s.pid), 10)

	result := conn.ExecParams(ctx, isWorkingSQL, [][]byte{[]byte(pid)}, nil, nil, nil).Read()
	if result.Err != nil {
		return !isNetworkFailure(result.Err)
	}

	return string(result.Rows[0][0]) == "t"
}

func isNetworkFailure(err error) bool {
	return SQLState(err) == "" && fault.NetworkCause(err) != ""
}

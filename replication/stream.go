package replication

import (
	"bufio"
	"errors"
	"fmt"
	"net"
	"os"
	"runtime/debug"
	"time"

	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgproto3"
)

// Stream is a running replication stream. One goroutine may call [Stream.Receive] while another
// calls [Stream.SendStatus] or [Stream.Close].
type Stream struct {
	server Server
	conn   net.Conn

	// The remaining fields belong to the receiving goroutine. The frontend reads from the buffer.
	frontend     *pgproto3.Frontend
	buffer       *bufio.Reader
	readDeadline time.Time

	// partialBytes is how much of the next message had arrived at the last timeout.
	partialBytes int

	// frameBytes is the size of the previous frame.
	frameBytes int
}

// Server describes the server as it was when the stream started.
func (s *Stream) Server() Server { return s.server }

// Receive blocks until the next frame arrives. Reaching the deadline is not an error, and yields
// [FrameNone] or [FramePartial]. The zero time means no deadline.
//
// After any error, including [ErrStreamEnded], the stream must be closed.
func (s *Stream) Receive(deadline time.Time) (Frame, error) {
	s.releaseHugeFrame()

	// Callers reuse a deadline for many frames, which saves resetting the timer for each.
	if !deadline.Equal(s.readDeadline) {
		if err := s.conn.SetReadDeadline(deadline); err != nil {
			return Frame{}, fmt.Errorf("receive from replication stream: %w", err)
		}

		s.readDeadline = deadline
	}

	msg, err := s.frontend.Receive()
	if errors.Is(err, os.ErrDeadlineExceeded) {
		return s.timeoutFrame(), nil
	}
	if err != nil {
		return Frame{}, fmt.Errorf("receive from replication stream: %w", err)
	}

	s.partialBytes = 0

	switch msg := msg.(type) {
	case *pgproto3.CopyData:
		s.frameBytes = len(msg.Data)
		return parseFrame(msg.Data)

	case *pgproto3.NoticeResponse:
		notice := &NoticeError{
			Severity:   msg.SeverityUnlocalized,
			SQLState:   msg.Code,
			Message:    msg.Message,
			SourceFile: msg.File,
		}

		return Frame{Kind: FrameNotice, Notice: notice}, nil

	case *pgproto3.ParameterStatus:
		return Frame{Kind: FrameNone}, nil

	case *pgproto3.ErrorResponse:
		return Frame{}, fmt.Errorf("replication stream: %w", pgconn.ErrorResponseToPgError(msg))

	default:
		return Frame{}, ErrStreamEnded
	}
}

// timeoutFrame distinguishes a silent server from a large message on a slow network.
func (s *Stream) timeoutFrame() Frame {
	previousBytes := s.partialBytes
	s.partialBytes = s.frontend.ReadBufferLen() + s.buffer.Buffered()

	if s.partialBytes > previousBytes {
		return Frame{Kind: FramePartial}
	}

	return Frame{Kind: FrameNone}
}

// releaseHugeFrame frees the previous frame if it was huge. The frontend would refer to it until
// the next one is complete, and the garbage collector might let a third one arrive.
func (s *Stream) releaseHugeFrame() {
	// Above this size pgproto3 allocates exactly one message, so it has not read ahead.
	const hugeFrameBytes = 32 << 20

	if s.frameBytes > hugeFrameBytes && s.frontend.ReadBufferLen() == 0 {
		// Overwrite it in place, because the connection also refers to it.
		*s.frontend = *pgproto3.NewFrontend(s.buffer, s.conn)
		debug.FreeOSMemory()
	}

	s.frameBytes = 0
}

// Finish stops the stream gracefully. It blocks, for at most the timeout, until the server has
// processed the last status, and discards frames that arrive in the meantime. It must not run
// concurrently with [Stream.Receive], and the stream must still be closed.
func (s *Stream) Finish(timeout time.Duration) error {
	if err := s.endCopy(timeout); err != nil {
		return fmt.Errorf("finish replication stream: %w", err)
	}

	return nil
}

// endCopy is the equivalent of pglogrepl.SendStandbyCopyDone for a hijacked connection.
func (s *Stream) endCopy(timeout time.Duration) error {
	if err := s.conn.SetReadDeadline(time.Now().Add(timeout)); err != nil {
		return err
	}

	if err := s.send(timeout, &pgproto3.CopyDone{}); err != nil {
		return err
	}

	for {
		msg, err := s.frontend.Receive()
		if err != nil {
			return err
		}

		switch msg := msg.(type) {
		case *pgproto3.CommandComplete, *pgproto3.ReadyForQuery:
			return nil
		case *pgproto3.ErrorResponse:
			return pgconn.ErrorResponseToPgError(msg)
		}
	}
}

// Close closes the connection, blocking for at most 2 seconds. A pending [Stream.Receive] fails.
func (s *Stream) Close() {
	// The server may already be unreachable, and the connection is discarded either way.
	_ = s.send(closeTimeout, &pgproto3.Terminate{})
	_ = s.conn.Close()
}

// send bypasses the frontend, which belongs to the receiving goroutine. It issues a single write,
// so that concurrent messages cannot interleave.
func (s *Stream) send(timeout time.Duration, messages ...pgproto3.FrontendMessage) (err error) {
	var encoded []byte

	for _, message := range messages {
		if encoded, err = message.Encode(encoded); err != nil {
			return err
		}
	}

	if err := s.conn.SetWriteDeadline(time.Now().Add(timeout)); err != nil {
		return err
	}

	_, err = s.conn.Write(encoded)

	return err
}

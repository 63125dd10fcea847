package replication

import (
	"bufio"
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"os"
	"runtime/debug"
	"time"

	"github.com/jackc/pglogrepl"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgproto3"
)

// FrameKind says what Receive brought.
type FrameKind uint8

// What Receive can bring.
const (
	FrameNone      FrameKind = iota // the deadline passed first
	FramePartial                    // the same, while a part of the next message arrived
	FrameData                       // one pgoutput message
	FrameKeepalive                  // the server's position
	FrameNotice                     // a warning
)

// Frame is one message of the stream.
type Frame struct {
	Kind FrameKind
	Data []byte // valid until the next Receive
	// SentLSN of a keepalive is the end of the WAL that the server has decoded and sent. Of data it is the
	// LSN of the change, which must never be confirmed.
	SentLSN        pglogrepl.LSN
	ReplyRequested bool
	Notice         *NoticeError
}

const (
	statusWriteTimeout = 10 * time.Second
	pgEpochOffset      = 946684800000000 // microseconds between the Unix epoch and 2000-01-01
)

var (
	errStreamEnded = errors.New("the server ended the replication stream")
	copyDone       = []byte{'c', 0, 0, 0, 4}
	terminate      = []byte{'X', 0, 0, 0, 4}
)

// Stream is a running replication stream. One goroutine may receive while another one sends statuses.
type Stream struct {
	server       Server
	conn         net.Conn
	frontend     *pgproto3.Frontend
	buffer       *bufio.Reader
	readDeadline time.Time
	partial      int // bytes of the next message that were here at the last deadline
	frameBytes   int // size of the previous frame
}

// Server returns the server at the other end.
func (s *Stream) Server() Server { return s.server }

func (s *Stream) buffered() int { return s.frontend.ReadBufferLen() + s.buffer.Buffered() }

// Receive returns the next frame, or one of kind FrameNone or FramePartial once the deadline has passed. Any
// error means that the stream is over.
func (s *Stream) Receive(deadline time.Time) (Frame, error) {
	s.releaseHugeFrame()

	if !deadline.Equal(s.readDeadline) {
		if err := s.conn.SetReadDeadline(deadline); err != nil {
			return Frame{}, fmt.Errorf("receive from replication stream: %w", err)
		}
		s.readDeadline = deadline
	}
	msg, err := s.frontend.Receive()
	if errors.Is(err, os.ErrDeadlineExceeded) {
		before := s.partial
		if s.partial = s.buffered(); s.partial > before {
			return Frame{Kind: FramePartial}, nil
		}
		return Frame{}, nil
	}
	if err != nil {
		return Frame{}, fmt.Errorf("receive from replication stream: %w", err)
	}
	s.partial = 0
	switch m := msg.(type) {
	case *pgproto3.CopyData:
		s.frameBytes = len(m.Data)
		return parseFrame(m.Data)
	case *pgproto3.NoticeResponse:
		notice := &NoticeError{Severity: m.SeverityUnlocalized, SQLState: m.Code, Message: m.Message, SourceFile: m.File}
		return Frame{Kind: FrameNotice, Notice: notice}, nil
	case *pgproto3.ParameterStatus:
		return Frame{}, nil
	case *pgproto3.ErrorResponse:
		return Frame{}, fmt.Errorf("replication stream: %w", pgconn.ErrorResponseToPgError(m))
	default:
		return Frame{}, errStreamEnded
	}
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

func parseFrame(b []byte) (Frame, error) {
	if len(b) > 0 && b[0] == pglogrepl.XLogDataByteID {
		data, err := pglogrepl.ParseXLogData(b[1:])
		return Frame{Kind: FrameData, Data: data.WALData, SentLSN: data.WALStart}, err
	}
	if len(b) > 0 && b[0] == pglogrepl.PrimaryKeepaliveMessageByteID {
		k, err := pglogrepl.ParsePrimaryKeepaliveMessage(b[1:])
		return Frame{Kind: FrameKeepalive, SentLSN: k.ServerWALEnd, ReplyRequested: k.ReplyRequested}, err
	}
	return Frame{}, fmt.Errorf("replication stream: unknown message %.1q", b)
}

// SendStatus reports the position: the server may forget all WAL before it. It blocks until the bytes are with
// the kernel, for at most 10 s. On an error the stream is over. Any goroutine may call it, but not after Finish.
func (s *Stream) SendStatus(confirmedLSN pglogrepl.LSN, replyRequested bool) error {
	now := time.Now()
	b := binary.BigEndian.AppendUint32([]byte{'d'}, 4+1+4*8+1)
	b = append(b, pglogrepl.StandbyStatusUpdateByteID)
	for range 3 { // written, flushed, applied
		b = binary.BigEndian.AppendUint64(b, uint64(confirmedLSN))
	}
	b = binary.BigEndian.AppendUint64(b, uint64(now.UnixMicro()-pgEpochOffset))
	if replyRequested {
		b = append(b, 1)
	} else {
		b = append(b, 0)
	}
	err := s.conn.SetWriteDeadline(now.Add(statusWriteTimeout))
	if err == nil {
		_, err = s.conn.Write(b)
	}
	if err != nil {
		return fmt.Errorf("send status: %w", err)
	}
	return nil
}

// Finish ends the stream and waits until the server has read the last status, at most for the given time.
// Nobody may receive meanwhile. Close is to follow.
func (s *Stream) Finish(limit time.Duration) error {
	err := s.conn.SetDeadline(time.Now().Add(limit))
	if err == nil {
		_, err = s.conn.Write(copyDone)
	}
	for err == nil {
		var msg pgproto3.BackendMessage
		msg, err = s.frontend.Receive()
		switch m := msg.(type) {
		case *pgproto3.CommandComplete, *pgproto3.ReadyForQuery:
			return nil
		case *pgproto3.ErrorResponse:
			err = pgconn.ErrorResponseToPgError(m)
		}
	}
	return fmt.Errorf("finish replication stream: %w", err)
}

// Close ends the stream at once. It may be called while another goroutine receives.
func (s *Stream) Close() {
	_ = s.conn.SetWriteDeadline(time.Now().Add(closeTimeout))
	_, _ = s.conn.Write(terminate) // the server may be gone
	_ = s.conn.Close()
}

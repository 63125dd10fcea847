package replication

import (
	"errors"
	"fmt"

	"github.com/jackc/pglogrepl"
)

// FrameKind is the kind of a [Frame].
type FrameKind uint8

const (
	// FrameNone means that there is nothing to process, usually because the deadline passed.
	FrameNone FrameKind = iota

	// FramePartial means that the deadline passed while a message was arriving. Unlike FrameNone, it
	// shows that the server is reachable.
	FramePartial

	// FrameData is one pgoutput message.
	FrameData

	// FrameKeepalive reports the server's progress.
	FrameKeepalive

	// FrameNotice is a warning from the server.
	FrameNotice
)

// Frame is the result of one call of [Stream.Receive].
type Frame struct {
	Kind FrameKind

	// Data is set for FrameData. It is valid only until the next call of Receive.
	Data []byte

	// SentLSN is, for FrameKeepalive, the end of the WAL that the server has decoded and sent. For
	// FrameData it is the LSN of the change, which must never be confirmed.
	SentLSN pglogrepl.LSN

	// ReplyRequested is set on a keepalive that requires a prompt [Stream.SendStatus].
	ReplyRequested bool

	// Notice is set for FrameNotice.
	Notice *NoticeError
}

// parseFrame parses the body of a CopyData message.
func parseFrame(body []byte) (Frame, error) {
	if len(body) == 0 {
		return Frame{}, errors.New("replication stream: empty message")
	}

	switch body[0] {
	case pglogrepl.XLogDataByteID:
		data, err := pglogrepl.ParseXLogData(body[1:])
		return Frame{Kind: FrameData, Data: data.WALData, SentLSN: data.WALStart}, err

	case pglogrepl.PrimaryKeepaliveMessageByteID:
		keepalive, err := pglogrepl.ParsePrimaryKeepaliveMessage(body[1:])
		frame := Frame{
			Kind:           FrameKeepalive,
			SentLSN:        keepalive.ServerWALEnd,
			ReplyRequested: keepalive.ReplyRequested,
		}

		return frame, err

	default:
		return Frame{}, fmt.Errorf("replication stream: unknown message %q", body[0])
	}
}

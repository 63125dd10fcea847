package replication

import (
	"encoding/binary"
	"fmt"
	"time"

	"github.com/jackc/pglogrepl"
	"github.com/jackc/pgx/v5/pgproto3"
)

const statusWriteTimeout = 10 * time.Second

// NothingApplied is the apply position that accompanies a confirmation. It precedes every commit, so it
// releases none that has synchronous_commit = remote_apply.
//
// Zero would not do. With FIRST 2, the server would count the connection as one of the two, and then
// ignore its position as invalid; see SyncRepGetOldestSyncRecPtr in src/backend/replication/syncrep.c.
const NothingApplied pglogrepl.LSN = 1

// Status is what a client tells the server about its progress.
type Status struct {
	// ProcessedLSN is how far the client has dealt with the stream. It appears as write_lsn in
	// pg_stat_replication, and a server that shuts down waits for it to reach the end of the WAL.
	ProcessedLSN pglogrepl.LSN

	// ConfirmedLSN, unless zero, allows the server to discard every transaction that committed before it.
	// If synchronous_standby_names matches this connection, it also releases those commits, so it must not
	// exceed what the real standby servers have.
	ConfirmedLSN pglogrepl.LSN

	// ReplyRequested makes the server respond with a keepalive.
	ReplyRequested bool
}

// SendStatus reports the client's progress to the server.
//
// A confirmation has to be sent as a flush position, but a connection with a flush position can be chosen
// as a synchronous standby, and commits would then wait for it. A second update in the same write
// therefore clears the position; see SyncRepGetCandidateStandbys in src/backend/replication/syncrep.c.
//
// It blocks until the status is written to the socket, for at most 10 seconds. After an error the
// stream must be closed. It must not be called after [Stream.Finish].
func (s *Stream) SendStatus(status Status) error {
	var updates []pgproto3.FrontendMessage

	if status.ConfirmedLSN != 0 {
		updates = append(updates, encodeUpdate(pglogrepl.StandbyStatusUpdate{
			WALWritePosition: status.ConfirmedLSN,
			WALFlushPosition: status.ConfirmedLSN,
			WALApplyPosition: NothingApplied,
		}))
	}

	updates = append(updates, encodeUpdate(pglogrepl.StandbyStatusUpdate{
		WALWritePosition: status.ProcessedLSN,
		ReplyRequested:   status.ReplyRequested,
	}))

	if err := s.send(statusWriteTimeout, updates...); err != nil {
		return fmt.Errorf("send status: %w", err)
	}

	return nil
}

// encodeUpdate returns a standby status update. pglogrepl.SendStandbyStatusUpdate is not an option: it
// replaces a zero position, and needs the PgConn, which cannot be shared with a goroutine that is receiving.
func encodeUpdate(update pglogrepl.StandbyStatusUpdate) *pgproto3.CopyData {
	postgresEpoch := time.Date(2000, time.January, 1, 0, 0, 0, 0, time.UTC)

	var replyRequested byte
	if update.ReplyRequested {
		replyRequested = 1
	}

	body := []byte{pglogrepl.StandbyStatusUpdateByteID}
	body = binary.BigEndian.AppendUint64(body, uint64(update.WALWritePosition))
	body = binary.BigEndian.AppendUint64(body, uint64(update.WALFlushPosition))
	body = binary.BigEndian.AppendUint64(body, uint64(update.WALApplyPosition))
	body = binary.BigEndian.AppendUint64(body, uint64(time.Since(postgresEpoch).Microseconds()))
	body = append(body, replyRequested)

	return &pgproto3.CopyData{Data: body}
}

package ledger

import (
	"context"
	"time"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/store/stream"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// A leader that crashes between an acknowledgement and its receipt leaves messages after the newest mark.
// This file says where to look for those, and what they prove.

const (
	// CheapScan is a number of messages whose headers can be read in about a second.
	CheapScan = 100_000

	// maxClockSkew is the tolerated difference between the clocks of PostgreSQL and NATS.
	maxClockSkew = 2 * time.Minute
)

// ScanStart returns the sequence from which to search for messages that have no receipt. Normally
// that is afterSeq+1. If other publishers have since added more than CheapScan messages, those
// stored before idleAt are left out; see [Receipt.IdleAt].
func ScanStart(ctx context.Context, reader Stream, status sink.StreamStatus, afterSeq uint64, idleAt time.Time) uint64 {
	if idleAt.IsZero() || status.LastSequence <= afterSeq+CheapScan {
		return afterSeq + 1
	}

	first, err := reader.FirstSince(ctx, idleAt.Add(-maxClockSkew))
	if err != nil {
		// Reading every message is slower, but equally correct.
		return afterSeq + 1
	}

	start := status.LastSequence - CheapScan
	if first != nil {
		start = min(start, first.Sequence)
	}

	return max(start, afterSeq+1)
}

// Vouches reports whether a message after c.Valid is certain to get a receipt from the next leader. An
// ID that is not a UUID may belong to another row if the message stems from an earlier timeline, cluster or
// installation. Only the leader can tell, and [OwedQueue.Place] makes use of its result.
func (c Continuity) Vouches(m *stream.MessageInfo, systemID string, timeline uint32) bool {
	if m.HasUUID() {
		return true
	}

	position, err := decode.ParsePosition(m.Position)

	isOnTimeline := err == nil && m.SystemID() == systemID && position.Timeline == timeline

	return isOnTimeline && position.Compare(c.Valid.Mark.Position) > 0
}

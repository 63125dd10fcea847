package ledger

import (
	"time"

	"github.com/outbox-cdc/outbox-cdc/checkpoint"
)

// Package checkpoint defines what the leader records. A Receipt represents the state [Stored].
type (
	// Receipt records that the stream has acknowledged some events.
	Receipt = checkpoint.Receipt

	// Event identifies a published event. Its field Republished is a [republish.Reason].
	Event = checkpoint.Event

	// Mark is a high-water mark. Its field ServerID comes from [ServerAtRisk].
	Mark = checkpoint.Mark
)

// State says what has become of the events of a receipt.
type State string

const (
	// Stored means that the stream has acknowledged them.
	Stored State = "stored"

	// Queued means that the stream has lost their messages, and that the leader is to publish them again. In an
	// [EventRecord], it can also mean that a command has requested the event.
	Queued State = "queued"

	// Skipped means that a backfill or an operator has chosen not to publish them.
	Skipped State = "skipped"

	// Lost means that neither their messages nor their rows are left.
	Lost State = "lost"

	// Orphaned means that they were published, but that a failover has destroyed their transactions.
	Orphaned State = "orphaned"
)

// SyncPeriod is how long after its acknowledgement a message is assumed to be on disk. By default,
// nats-server calls fsync every two minutes.
const SyncPeriod = 5 * time.Minute

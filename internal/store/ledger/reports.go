package ledger

import (
	"context"
	"fmt"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/store/deadletter"
	"github.com/outbox-cdc/outbox-cdc/internal/store/statedb"
)

// Reports sums up the ledger for an operator. Each method reads one snapshot, and its cost does not depend on the
// number of deliveries.
type Reports struct{ store }

// Overview says how much work waits for the leader or for an operator.
type Overview struct {
	// IsInterrupted means that the slot may have missed rows, and the table has yet to be searched for them.
	IsInterrupted bool

	// GapEvents counts the rows that the slot has missed, and that wait for an operator.
	GapEvents int64

	// Publication is the version of the publication that the last leader has seen.
	Publication string

	// Queued counts the events that are queued for publishing from the table.
	Queued QueueLen

	// HasIncident means that there are lost or orphaned events which no operator has accepted.
	HasIncident bool

	deadletter.Counts

	// NewestNumber is the number of the leader's newest [Receipt].
	NewestNumber int64
}

// overviewSQL starts from two aggregates, which always return a row, so that an unknown outbox gets
// zero values.
const overviewSQL = `
	SELECT coalesce(interruption, 0), coalesce(publication, ''),
	       (SELECT coalesce(sum(events), 0) FROM {schema}.outbox_gap WHERE source = $1),
	       queue.requested, queue.refills,
	       EXISTS (SELECT FROM {schema}.outbox_receipt
	               WHERE source = $1 AND state IN ('lost', 'orphaned') AND accepted_at IS NULL),
	       open.dead_letters, open.held_events,
	       (SELECT coalesce(max(number), 0) FROM {schema}.outbox_receipt WHERE source = $1)
	FROM (` + queueLenSQL + `) queue
	CROSS JOIN (` + deadletter.CountSQL + `) open (dead_letters, held_events)
	LEFT JOIN {schema}.outbox_source s ON source = $1`

// Overview reads the overview. It is cheap enough to be polled.
func (r Reports) Overview(ctx context.Context) (Overview, error) {
	var (
		o            Overview
		interruption Interruption
	)

	err := r.db.QueryRow(ctx, overviewSQL, r.source).Scan(&interruption, &o.Publication, &o.GapEvents,
		&o.Queued.Requested, &o.Queued.Refills, &o.HasIncident, &o.DeadLetters, &o.HeldEvents, &o.NewestNumber)
	if err != nil {
		return Overview{}, fmt.Errorf("read receipts: %w", err)
	}

	o.IsInterrupted = interruption != Uninterrupted

	return o, nil
}

// Gap describes the rows that the slot has missed, and that wait for an operator.
type Gap struct {
	// Events counts the rows, and EventIDs lists the first of them.
	Events   int64
	EventIDs []string

	// LastID is new whenever the gap changes.
	LastID int64
}

// reportedGapSQL returns a [Gap] with up to $2 event IDs.
const reportedGapSQL = `
	SELECT coalesce(sum(events), 0),
	       ARRAY(SELECT unnest(event_ids) FROM {schema}.outbox_gap WHERE source = $1 ORDER BY id LIMIT $2::bigint),
	       coalesce(max(id), 0)
	FROM {schema}.outbox_gap
	WHERE source = $1`

// Gap returns the gap with up to maxIDs event IDs. If there is no gap, its Events is zero.
func (r Reports) Gap(ctx context.Context, maxIDs int) (gap Gap, err error) {
	err = r.scanFirst(ctx, reportedGapSQL, []any{r.source, maxIDs}, &gap.Events, &gap.EventIDs, &gap.LastID)

	return gap, err
}

// Incident sums up the [Lost] or the [Orphaned] events that no operator has accepted.
type Incident struct {
	Kind State

	// Events counts the events, and EventIDs lists the first of them.
	Events   int64
	EventIDs []string

	// Unnamed means that unknown events may be lost too. Together, they add 1 to Events.
	Unnamed bool

	// Since and Until are when its first and its last receipt were written.
	Since, Until time.Time

	// LastReceiptID is for [IncidentLog.Accept].
	LastReceiptID int64
}

// incidentsSQL returns one row for each kind of open incident. Receipts without events come from
// [IncidentLog.RecordUnnamedLoss], and together add 1 to the count.
// The ARRAY lists the first $2 events, and unpacks only the receipts that contain them.
const incidentsSQL = `
	WITH open AS (
		SELECT id, state, events, event_ids, stored_at,
		       sum(events) OVER (PARTITION BY state ORDER BY id) - events AS preceding_events
		FROM {schema}.outbox_receipt
		WHERE source = $1 AND state IN ('lost', 'orphaned') AND accepted_at IS NULL
	)
	SELECT state,
	       sum(events)::bigint + bool_or(events = 0)::int,
	       ARRAY(SELECT event_id
	             FROM open listed, unnest(event_ids) WITH ORDINALITY event (event_id, n)
	             WHERE listed.state = open.state AND preceding_events < $2::bigint
	             ORDER BY id, n
	             LIMIT $2::bigint),
	       bool_or(events = 0),
	       min(stored_at), max(stored_at), max(id)
	FROM open
	GROUP BY state
	ORDER BY state`

// OpenIncidents returns at most one incident of each kind, with up to maxIDs event IDs.
func (r Reports) OpenIncidents(ctx context.Context, maxIDs int) ([]Incident, error) {
	return collect[Incident](ctx, r.store, incidentsSQL, r.source, maxIDs)
}

// incidentsSinceSQL counts the events of the incidents that were opened after timeline $2. Losses without
// IDs together count as one.
const incidentsSinceSQL = `
	SELECT coalesce(sum(events) FILTER (WHERE state = 'orphaned'), 0),
	       coalesce(sum(events) FILTER (WHERE state = 'lost'), 0) + coalesce(bool_or(events = 0)::int, 0)
	FROM {schema}.outbox_receipt
	WHERE source = $1 AND state IN ('lost', 'orphaned') AND system_id = ` + statedb.SystemIDSQL + `
	  AND opened_on_timeline > $2::bigint`

// IncidentsSince counts the events that were recorded as orphaned or lost after the server had left a timeline. It
// includes those that an operator has accepted.
func (r Reports) IncidentsSince(ctx context.Context, timeline uint32) (orphaned, lost int64, err error) {
	err = r.scanFirst(ctx, incidentsSinceSQL, []any{r.source, timeline}, &orphaned, &lost)

	return orphaned, lost, err
}

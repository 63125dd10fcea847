package ledger

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/dustin/go-humanize/english"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/store/deadletter"
)

// IncidentLog has the [Lost] and [Orphaned] events, which nothing can repair. They are reported until an
// operator accepts them.
type IncidentLog struct{ store }

// Limits for [IncidentLog.Open].
const (
	// FewIDs suits a document that is refreshed every few seconds.
	FewIDs = 100

	// ManyIDs suits a command.
	ManyIDs = 100_000
)

// Incident summarizes the events of one kind that no operator has accepted yet.
type Incident struct {
	// Kind is [Lost] or [Orphaned].
	Kind State `json:"kind"`

	// Events counts the events. A loss whose events cannot be named counts as 1.
	Events int64 `json:"events"`

	// EventIDs lists the first of them.
	EventIDs []string `json:"event_ids"`

	// Unnamed reports whether the slot was interrupted while rows were being deleted, which may have lost
	// any number of events.
	Unnamed bool `json:"unnamed"`

	Since time.Time `json:"since"`
}

// Describe returns one clause that says what has happened, and names up to maxIDs events.
func (i Incident) Describe(maxIDs int) string {
	const unnamed = "events may be lost: the slot was interrupted, and rows are deleted by something other than prune"

	named := i.Events
	if i.Unnamed {
		named--
	}

	if named == 0 {
		return unnamed
	}

	listed := i.EventIDs[:min(len(i.EventIDs), maxIDs)]

	list := strings.Join(listed, ", ")
	if more := named - int64(len(listed)); more > 0 {
		list += fmt.Sprintf(" and %d more", more)
	}

	cause := "neither message nor row is left"
	if i.Kind == Orphaned {
		cause = "published, but lost by PostgreSQL in a failover or restore"
	}

	text := fmt.Sprintf("%s %s (%s): %s", english.Plural(int(named), "event", ""), i.Kind, cause, list)
	if i.Unnamed {
		text += "; further " + unnamed
	}

	return text
}

// Incidents are the open incidents of a source, at most one of each kind.
type Incidents []Incident

// Events returns the number of events of a kind.
func (is Incidents) Events(kind State) int64 {
	for _, incident := range is {
		if incident.Kind == kind {
			return incident.Events
		}
	}

	return 0
}

// Err returns the incidents as an error that requires an operator, or nil if there are none.
func (is Incidents) Err(outbox definition.Outbox) error {
	const maxIDs = 3

	if len(is) == 0 {
		return nil
	}

	clauses := make([]string, len(is))
	for i, incident := range is {
		clauses[i] = incident.Describe(maxIDs)
	}

	hint := outbox.Command("accept incidents --yes") + " # once you have dealt with the consequences"

	return fault.NewOperator(fault.CodeIncident, strings.Join(clauses, "; "), hint, nil)
}

// incidentsSQL returns the fields of an [Incident] for each kind. A receipt without events stands for
// an unnamed loss, and adds 1 to the count. The ARRAY lists the first $2 events, and unpacks only the
// receipts that hold them.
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
	       min(stored_at)
	FROM open
	GROUP BY state
	ORDER BY state`

// Open returns the open incidents, with up to maxIDs event IDs each. The result is not nil.
func (l IncidentLog) Open(ctx context.Context, maxIDs int) (Incidents, error) {
	incidents, err := collect[Incident](ctx, l.store, incidentsSQL, l.source, maxIDs)

	return append(Incidents{}, incidents...), err
}

const acceptIncidentsSQL = `
	UPDATE {schema}.outbox_receipt
	SET accepted_at = now(), accepted_by = session_user
	WHERE source = $1 AND state IN ('lost', 'orphaned') AND accepted_at IS NULL AND id <= $2`

// Accept closes the incidents up to a receipt ID. The events keep their state.
func (l IncidentLog) Accept(ctx context.Context, maxID int64) error {
	return l.exec(ctx, "accept incidents", acceptIncidentsSQL, l.source, maxID)
}

const (
	incidentEventsSQL = `
		SELECT event_ids, positions
		FROM {schema}.outbox_receipt
		WHERE source = $1 AND state IN ('lost', 'orphaned') AND state = $2 AND last_position >= $3
		  AND system_id = ` + systemIDSQL

	insertIncidentSQL = `
		INSERT INTO {schema}.outbox_receipt (source, state, event_ids, positions, last_position, system_id, opened_on_timeline)
		VALUES ($1, $2, $3, $4, $5, ` + systemIDSQL + `, ` + timelineSQL + `)`
)

// RecordIncident records events, which are ordered by position, as [Lost] or [Orphaned]. It omits those
// that an earlier call has recorded at the same position.
//
// The leader must call it before it stores or publishes anything that comes after the events, because
// no later session would look at them again.
func (l IncidentLog) RecordIncident(ctx context.Context, kind State, events []Event) error {
	if len(events) == 0 {
		return nil
	}

	known, err := l.positions(ctx, kind, events[0].Position)
	if err != nil {
		return err
	}

	events = slices.DeleteFunc(slices.Clone(events), func(e Event) bool { return known[e.Position] })
	if len(events) == 0 {
		return nil
	}

	ids, positions := packEvents(events)
	last := appendPosition(nil, events[len(events)-1].Position)

	insert := func(tx Ledger) error {
		return tx.exec(ctx, "record "+string(kind)+" events", insertIncidentSQL, l.source, kind, ids, positions, last)
	}

	// An orphaned message says nothing about a dead letter with the same ID.
	if kind == Orphaned {
		return insert(l.ledger())
	}

	return l.withDeadLettersResolved(ctx, events, deadletter.Lost, insert)
}

// OrphanPositions returns the positions of the orphaned messages, accepted or not. Such a message proves
// nothing about a row with the same ID.
func (l IncidentLog) OrphanPositions(ctx context.Context) (map[decode.Position]bool, error) {
	return l.positions(ctx, Orphaned, decode.Position{})
}

// positions returns the positions in the receipts of a kind that end at or after a position.
func (l IncidentLog) positions(ctx context.Context, kind State, from decode.Position) (map[decode.Position]bool, error) {
	receipts, err := collect[packedEvents](ctx, l.store, incidentEventsSQL, l.source, kind, appendPosition(nil, from))
	if err != nil {
		return nil, err
	}

	positions := map[decode.Position]bool{}

	for _, r := range receipts {
		events, err := unpackEvents(r.IDs, r.Positions)
		if err != nil {
			return nil, err
		}

		for _, event := range events {
			positions[event.Position] = true
		}
	}

	return positions, nil
}

const loseSQL = `
	INSERT INTO {schema}.outbox_receipt (source, state, system_id, opened_on_timeline, event_ids)
	SELECT $1, 'lost', ` + systemIDSQL + `, ` + timelineSQL + `, event_ids`

// Lose records events as lost that never had a position.
func (l IncidentLog) Lose(ctx context.Context, ids IDs) error {
	_, err := l.insertChunks(ctx, "record lost events", ids, loseSQL, l.source)

	return err
}

const recordUnnamedLossSQL = `
	INSERT INTO {schema}.outbox_receipt (source, state, system_id, opened_on_timeline)
	SELECT source, 'lost', ` + systemIDSQL + `, ` + timelineSQL + `
	FROM {schema}.outbox_source
	WHERE source = $1 AND others_delete_rows
	  AND NOT EXISTS (SELECT FROM {schema}.outbox_receipt
	                  WHERE source = $1 AND state = 'lost' AND events = 0 AND accepted_at IS NULL)`

// RecordUnnamedLoss opens an incident without IDs if others delete rows, unless one is open, and
// reports whether it has. It is for the transaction that closes a certain interruption: if the slot
// has missed row 7 and the application has deleted it since, no comparison can find it.
func (l IncidentLog) RecordUnnamedLoss(ctx context.Context) (bool, error) {
	result, err := l.db.Exec(ctx, l.sql(recordUnnamedLossSQL), l.source)
	if err != nil {
		return false, fmt.Errorf("record lost events: %w", err)
	}

	return result.RowsAffected() > 0, nil
}

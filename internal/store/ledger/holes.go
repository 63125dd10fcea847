package ledger

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"github.com/outbox-cdc/outbox-cdc/internal/store/statedb"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// Holes finds out which events are affected when messages disappear from the middle of the stream.
//
// A hole is a sequence without a message in a stream that removes only its oldest messages. An operator
// has deleted the message, or a replica has lost it. The receipts tell which event was there:
//
//	if the event                               the hole is
//	belongs to another publisher               harmless
//	has another message, or was given up       harmless
//	is queued for publishing or a dead letter  undecided
//	still has its outbox row                   damage of the kind Missing
//	has no row                                 damage of the kind Lost
//
// A hole can outlast the receipts that show it to be harmless. [Holes.Close] therefore records the
// holes that have been dealt with, and those are never examined again.
type Holes struct{ store }

// ManyHoles is the number of holes above which their list is worth avoiding. NATS sends the list in one
// response, and drops the connection if that exceeds max_pending.
const ManyHoles = 1000

// Read returns the holes of the stream's leader. It makes no request unless the status shows that there are any.
// If there are many, and all of them are closed, it returns none.
func (h Holes) Read(ctx context.Context, reader Stream, status sink.StreamStatus) (Sequences, error) {
	if !status.RemovesOnlyOldest() || status.Holes() == 0 {
		return nil, nil
	}

	if status.Holes() > ManyHoles {
		if areClosed, err := h.areAllClosed(ctx, reader, status); err != nil || areClosed {
			return nil, err
		}
	}

	return reader.Holes(ctx)
}

// closedHolesSQL returns the number of closed holes from sequence $2 through $3, and the first and last of them.
const closedHolesSQL = `
	SELECT coalesce(sum(upper(part) - lower(part)), 0)::bigint, coalesce(min(lower(part)), 0), coalesce(max(upper(part)) - 1, 0)
	FROM {schema}.outbox_source, unnest(closed_holes * int8multirange(int8range($2::bigint, $3::bigint, '[]'))) part
	WHERE source = $1`

// areAllClosed compares the number of the stream's holes with that of the closed ones.
func (h Holes) areAllClosed(ctx context.Context, reader Stream, status sink.StreamStatus) (bool, error) {
	var count, first, last uint64

	err := h.scanFirst(ctx, closedHolesSQL, []any{h.source, status.FirstSequence, status.LastSequence}, &count, &first, &last)
	if err != nil || count != status.Holes() {
		return false, err
	}

	// Another replica may lead by now, and be missing as many messages elsewhere.
	for _, sequence := range []uint64{first, last} {
		if message, err := reader.Message(ctx, sequence); err != nil || message != nil {
			return false, err
		}
	}

	return true, nil
}

// HoleReport is the result of [Holes.Examine].
type HoleReport struct {
	// Damage has at most one item for the missing events, and one for the lost ones.
	Damage Damage

	// Harmless are the holes that can be closed.
	Harmless Sequences
}

const (
	// openHolesSQL returns the sequences in $2 that have not been closed.
	openHolesSQL = `
		SELECT ARRAY(SELECT generate_series(lower(part), upper(part) - 1)
		             FROM unnest($2::text::int8multirange - closed_holes) part)
		FROM {schema}.outbox_source
		WHERE source = $1`

	// rowlessHolesSQL returns the sequences in $2 whose rows and receipts have both been deleted.
	rowlessHolesSQL = `
		SELECT ARRAY(SELECT generate_series(lower(part), upper(part) - 1)
		             FROM unnest($2::text::int8multirange * rowless_sequences) part)
		FROM {schema}.outbox_source
		WHERE source = $1`
)

// Examine classifies the holes that have not been closed. It changes nothing, and is safe while a
// leader is publishing. It reads messages only if the stream has other publishers.
func (h Holes) Examine(ctx context.Context, reader Stream, c Continuity, findRows RowFinder) (HoleReport, error) {
	holes, err := h.Read(ctx, reader, c.Stream)
	if err != nil {
		return HoleReport{}, err
	}

	// Later messages have no receipts yet, or are going to be restored after a rollback.
	open, err := h.selectHoles(ctx, openHolesSQL, holes.between(0, c.LastIntact.Mark.Sequence))
	if err != nil || len(open) == 0 {
		return HoleReport{}, err
	}

	search := holeSearch{store: h.store, reader: reader, continuity: c, holes: holes}

	absent, err := search.absentEvents(ctx, open)
	if err != nil {
		return HoleReport{}, err
	}

	// A hole is unnamed if its receipt, and thus its event ID, is gone. Deleting a receipt adds its range
	// to rowless_sequences, so reading that column after the receipts cannot miss a concurrent deletion.
	unnamed, err := h.selectHoles(ctx, rowlessHolesSQL, open.without(sequencesOf(absent)))
	if err != nil {
		return HoleReport{}, err
	}

	damaged, undecided, err := search.ruleOutHarmless(ctx, absent)
	if err != nil {
		return HoleReport{}, err
	}

	missing, lost, err := splitByRow(ctx, findRows, damaged)
	if err != nil {
		return HoleReport{}, err
	}

	report := HoleReport{
		Damage:   slices.Concat(c.holeDamage(Missing, missing, nil), c.holeDamage(Lost, lost, unnamed)),
		Harmless: open.without(unnamed).without(sequencesOf(slices.Concat(damaged, undecided))),
	}

	return report, h.assignIDs(ctx, c, report.Damage)
}

// selectHoles filters holes with openHolesSQL or rowlessHolesSQL.
func (h Holes) selectHoles(ctx context.Context, statement string, holes Sequences) (selected Sequences, err error) {
	if len(holes) == 0 {
		return nil, nil
	}

	err = h.scanFirst(ctx, statement, []any{h.source, holes.multirange()}, (*[]uint64)(&selected))

	return selected, err
}

// splitByRow divides events by whether the outbox table still has their rows.
func splitByRow(ctx context.Context, findRows RowFinder, events []EventRecord) (withRow, withoutRow []EventRecord, err error) {
	for chunk := range slices.Chunk(events, statedb.ChunkSize) {
		hasRow, err := findRows(ctx, eventIDsOf(chunk))
		if err != nil {
			return nil, nil, err
		}

		for _, event := range chunk {
			if hasRow[event.ID] {
				withRow = append(withRow, event)
			} else {
				withoutRow = append(withoutRow, event)
			}
		}
	}

	return withRow, withoutRow, nil
}

// holeDamage returns one item for the absent events and for the unnamed holes, whose event IDs are no
// longer known. It returns nil if there are neither.
func (c Continuity) holeDamage(kind State, absent []EventRecord, unnamed Sequences) Damage {
	holes := slices.Concat(sequencesOf(absent), unnamed)
	if len(holes) == 0 {
		return nil
	}

	slices.Sort(holes)

	item := DamageItem{
		Kind:     kind,
		Cause:    CauseHole,
		Reason:   fmt.Sprintf("stream %q has a hole at %s, where messages were removed", c.Stream.Name, holes),
		EventIDs: eventIDsOf(absent),
		holes:    holes,
		absent:   absent,
	}
	item.Events = int64(len(item.EventIDs) + len(unnamed))

	if kind == Lost {
		item.Reason += ", and no row is left"
	}

	return Damage{item}
}

const reportHolesSQL = `
	UPDATE {schema}.outbox_source
	SET reported_holes = reported_holes || jsonb_build_object($2::text, jsonb_build_object('id', $3::text, 'holes', $4::text))
	WHERE source = $1`

// Report stores the ID under which an item with [CauseHole] is shown to the operator, who needs that
// ID to accept the item. The ID would otherwise change whenever a hole ages out, which in a busy
// stream can happen faster than an operator can react.
func (h Holes) Report(ctx context.Context, item DamageItem) error {
	return h.db.Exec(ctx, "record deleted messages", reportHolesSQL, h.source, string(item.Kind), item.ID, item.holes.multirange())
}

// reportedIDSQL returns the ID that was reported for kind $2, provided that it covers the holes $3.
const reportedIDSQL = `
	SELECT CASE WHEN (reported_holes -> $2::text ->> 'holes')::int8multirange @> $3::text::int8multirange
	            THEN reported_holes -> $2::text ->> 'id' ELSE '' END,
	       rewinds
	FROM {schema}.outbox_source
	WHERE source = $1`

// assignIDs sets the ID of each item in place. An item keeps the ID that [Holes.Report] has stored
// unless it has gained holes since.
func (h Holes) assignIDs(ctx context.Context, c Continuity, damage Damage) error {
	for i, item := range damage {
		var (
			reportedID string
			rewinds    int64
		)

		holes := item.holes.multirange()
		if err := h.scanFirst(ctx, reportedIDSQL, []any{h.source, string(item.Kind), holes}, &reportedID, &rewinds); err != nil {
			return err
		}

		damage[i].ID = cmp.Or(reportedID, damageID(item.Kind, c.Stream.CreatedAt.UnixMilli(), rewinds, holes))
	}

	return nil
}

package ledger

import (
	"context"
	"slices"

	"github.com/outbox-cdc/outbox-cdc/internal/store/eventid"
	"github.com/outbox-cdc/outbox-cdc/internal/store/republish"
	"github.com/outbox-cdc/outbox-cdc/internal/store/statedb"
)

// Fill repairs holes. It queues the events that still have outbox rows for publishing, so their new
// messages follow newer events. It also closes the holes, which keeps them from being reported again.
//
// damage must be the result of [Holes.Examine] for the same c.
func (h Holes) Fill(ctx context.Context, c Continuity, damage Damage) error {
	missing := damage.OfKind(Missing)
	if len(missing) == 0 {
		return nil
	}

	return h.inTx(ctx, func(tx Ledger) error {
		head, err := tx.Log.Head(ctx)
		if err != nil {
			return err
		}

		request := republish.Request{Reason: republish.ReasonRepair, AfterID: head.ID}
		if _, err := tx.Queue.Enqueue(ctx, request, missing.MissingInHoles()); err != nil {
			return err
		}

		if err := tx.Source.ForgetAuditCursor(ctx); err != nil {
			return err
		}

		return tx.Holes.Close(ctx, c, missing[0].closableHoles())
	})
}

const acceptLostSQL = `
	INSERT INTO {schema}.outbox_receipt (source, kind, state, event_ids, positions, last_position, system_id, accepted_at, accepted_by)
	VALUES ($1, 'acceptance', 'lost', $2, $3, $4, ` + statedb.SystemIDSQL + `, now(), session_user)`

// Accept is the alternative to [Holes.Fill]: it records that an operator has given up the events of
// an item, and closes their holes. item must be a result of [Holes.Examine] for the same c.
func (h Holes) Accept(ctx context.Context, c Continuity, item DamageItem) error {
	return h.inTx(ctx, func(tx Ledger) error {
		if err := tx.Holes.Close(ctx, c, item.closableHoles()); err != nil {
			return err
		}

		if item.Kind == Missing {
			return tx.Decisions.Accept(ctx, eventid.Listed(eventIDsOf(item.absent)))
		}

		for chunk := range slices.Chunk(item.absent, statedb.ChunkSize) {
			events := make([]Event, len(chunk))
			for i, m := range chunk {
				events[i] = m.Event
			}

			columns := statedb.EncodeEvents(events)
			last := statedb.EncodePosition(events[len(events)-1].Position)

			if err := tx.db.Exec(ctx, "record accepted events", acceptLostSQL, h.source, columns.IDs, columns.Positions, last); err != nil {
				return err
			}
		}

		return nil
	})
}

// closableHoles returns the holes that certainly belong to this item. In a stream with other
// publishers, the sequence of an event is only an estimate, and closing that hole could hide the
// damage of another item. Such a hole stays open until Examine finds that its event was repaired or
// given up.
func (i DamageItem) closableHoles() Sequences {
	uncertain := slices.DeleteFunc(slices.Clone(i.absent), func(m EventRecord) bool { return m.HasExactSequence })

	return i.holes.without(sequencesOf(uncertain))
}

// closeHolesSQL forgets the holes that have left the stream, which begins at $3. It does nothing if receipt $4 has
// been rewound, because the sequences may then be those of other messages.
const closeHolesSQL = `
	UPDATE {schema}.outbox_source
	SET closed_holes = (closed_holes + $2::text::int8multirange) * int8multirange(int8range($3::bigint, NULL))
	WHERE source = $1
	  AND EXISTS (SELECT FROM {schema}.outbox_receipt WHERE source = $1 AND number = $4 AND state = 'stored')`

// Close records that holes need no more attention. c must be the value that was passed to Examine.
func (h Holes) Close(ctx context.Context, c Continuity, holes Sequences) error {
	if len(holes) == 0 {
		return nil
	}

	return h.db.Exec(ctx, "resolve deleted messages", closeHolesSQL, h.source, holes.multirange(), c.Stream.FirstSequence, c.LastIntact.Number)
}

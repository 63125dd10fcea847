package ledger

import (
	"cmp"
	"context"
	"slices"
)

// Fill repairs holes, which are sequences whose messages have disappeared from the middle of the
// stream. It queues the events that still have outbox rows for publishing, so their new messages
// follow newer events. It also closes the holes, which keeps them from being reported again.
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

		if _, err := tx.Owed.Owe(ctx, Request{Reason: ReasonRepair, AfterID: head.ID}, missing.MissingInHoles()); err != nil {
			return err
		}

		return tx.Holes.Close(ctx, c, missing[0].closableHoles())
	})
}

const acceptLostSQL = `
	INSERT INTO {schema}.outbox_receipt (source, state, event_ids, positions, last_position, system_id, accepted_at, accepted_by)
	VALUES ($1, 'lost', $2, $3, $4, ` + systemIDSQL + `, now(), session_user)`

// Accept is the alternative to [Holes.Fill]: it records that an operator has given up the events of
// an item, and closes their holes. item must be a result of [Holes.Examine] for the same c.
func (h Holes) Accept(ctx context.Context, c Continuity, item DamageItem) error {
	return h.inTx(ctx, func(tx Ledger) error {
		if err := tx.Holes.Close(ctx, c, item.closableHoles()); err != nil {
			return err
		}

		if item.Kind == Missing {
			return tx.Decisions.Accept(ctx, Listed(eventIDsOf(item.absent)))
		}

		for chunk := range slices.Chunk(item.absent, chunkSize) {
			events := make([]Event, len(chunk))
			for i, m := range chunk {
				events[i] = m.Event
			}

			ids, positions := packEvents(events)
			last := appendPosition(nil, events[len(events)-1].Position)

			if err := tx.exec(ctx, "record accepted events", acceptLostSQL, h.source, ids, positions, last); err != nil {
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
	uncertain := slices.DeleteFunc(slices.Clone(i.absent), func(m Mention) bool { return m.HasExactSequence })

	return i.holes.without(sequencesOf(uncertain))
}

const reportHolesSQL = `
	UPDATE {schema}.outbox_source
	SET reported_holes = reported_holes || jsonb_build_object($2::text, jsonb_build_object('id', $3::text, 'holes', $4::text))
	WHERE source = $1`

// Report stores the ID under which an item with [CauseHole] is shown to the operator, who needs that
// ID to accept the item. The ID would otherwise change whenever a hole ages out, which in a busy
// stream can happen faster than an operator can react.
func (h Holes) Report(ctx context.Context, item DamageItem) error {
	return h.exec(ctx, "record deleted messages", reportHolesSQL, h.source, string(item.Kind), item.ID, item.holes.multirange())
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

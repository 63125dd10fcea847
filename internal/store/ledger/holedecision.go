package ledger

import (
	"cmp"
	"context"
	"slices"
)

// This file records what becomes of the damage that [Holes.Examine] has found. The continuity must
// be the one with which it was called.

const reportHolesSQL = `
	UPDATE {schema}.outbox_source
	SET reported_holes = reported_holes || jsonb_build_object($2::text, jsonb_build_object('id', $3::text, 'holes', $4::text))
	WHERE source = $1`

// Report makes an item with [CauseHole] keep its ID while it shrinks. In a busy stream, the oldest holes may age out
// faster than an operator can accept the rest.
func (h Holes) Report(ctx context.Context, item DamageItem) error {
	return h.exec(ctx, "report holes", reportHolesSQL, h.source, string(item.Kind), item.ID, item.holes.multirange())
}

// reportedIDSQL returns the ID that was reported for kind $2, provided that it covers the holes $3.
const reportedIDSQL = `
	SELECT CASE WHEN (reported_holes -> $2::text ->> 'holes')::int8multirange @> $3::text::int8multirange
	            THEN reported_holes -> $2::text ->> 'id' ELSE '' END,
	       rewinds
	FROM {schema}.outbox_source
	WHERE source = $1`

// identify sets the IDs of the items.
func (h Holes) identify(ctx context.Context, c Continuity, damage Damage) error {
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

// Fill has the leader publish the events that holes have made missing. They follow newer events.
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

		return tx.Holes.Close(ctx, c, missing[0].holesOfItsOwn())
	})
}

const acceptLostSQL = `
	INSERT INTO {schema}.outbox_receipt (source, state, event_ids, positions, last_position, system_id, accepted_at, accepted_by)
	VALUES ($1, 'lost', $2, $3, $4, ` + systemIDSQL + `, now(), session_user)`

// Accept gives up the events of an item with [CauseHole].
func (h Holes) Accept(ctx context.Context, c Continuity, item DamageItem) error {
	return h.inTx(ctx, func(tx Ledger) error {
		if err := tx.Holes.Close(ctx, c, item.holesOfItsOwn()); err != nil {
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

// holesOfItsOwn leaves out the holes that may be those of another item's events, as in a shared stream. The receipt
// of the decision makes them harmless instead.
func (i DamageItem) holesOfItsOwn() Sequences {
	uncertain := slices.DeleteFunc(slices.Clone(i.absent), func(m Mention) bool { return m.HasExactSequence })

	return i.holes.without(sequencesOf(uncertain))
}

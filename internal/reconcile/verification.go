package reconcile

import (
	"context"
	"slices"

	"github.com/outbox-cdc/outbox-cdc/internal/store/deadletter"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
)

// verification is a step that only verify takes, after [examined]: the whole stream
// has been read. Its candidates are the rows that are neither present nor on their way.
type verification struct {
	*workspace

	// counts is the part of the result that searchStream finds.
	counts VerifyResult
}

const (
	listCandidatesSQL = `SELECT event_id FROM pg_temp.outbox_candidate ORDER BY n LIMIT $1`

	listDuplicatesSQL = `
		SELECT event_id, array_agg(sequence ORDER BY sequence)
		FROM pg_temp.outbox_message
		WHERE is_original AND NOT is_orphaned
		GROUP BY event_id
		HAVING count(*) > 1
		LIMIT $1`

	countDuplicatesSQL = `
		SELECT count(*)
		FROM (SELECT FROM pg_temp.outbox_message WHERE is_original AND NOT is_orphaned GROUP BY event_id HAVING count(*) > 1) duplicate`

	countUnknownSQL = `
		SELECT count(DISTINCT event_id)
		FROM pg_temp.outbox_message message
		WHERE NOT EXISTS (SELECT FROM {outbox} o WHERE {event_id} = message.event_id)`

	// A row of the reported gap is missing even if a message has its ID, because no receipt connects them.
	ruleOutInStreamSQL = `
		DELETE FROM pg_temp.outbox_candidate candidate
		USING pg_temp.outbox_message message
		WHERE candidate.kind = 'found' AND message.event_id = candidate.event_id AND NOT message.is_orphaned`
)

// searchStream reads the whole stream into pg_temp.outbox_message, and rules out the candidates that are present.
func searchStream(ctx context.Context, rows examined, stream Stream) (verification, error) {
	counts := VerifyResult{Checked: rows.candidates.count(found, reported)}

	order := newOrderChecker()
	if err := copyMessages(ctx, rows.workspace, stream, order.observe); err != nil {
		return verification{}, err
	}

	counts.Inversions = order.inversions
	counts.InversionCount = order.count

	// This follows the search, so that it excuses a message which has aged out just before the search got there.
	damage, continuity, err := rows.readDamage(ctx, stream)
	if err != nil {
		return verification{}, err
	}

	counts.IsRolledBack = continuity.Outcome == ledger.RolledBack
	counts.Damage = damage
	counts.Incidents = damage.Incidents()

	rows.progress.Begin("comparing event IDs", 0)

	if err := ruleOutPresent(ctx, rows, continuity, &counts); err != nil {
		return verification{}, err
	}
	if err := ruleOutUnderway(ctx, rows); err != nil {
		return verification{}, err
	}

	counts.MissingCount = rows.candidates.count(found, reported, inHole)

	return verification{workspace: rows.workspace, counts: counts}, nil
}

// ruleOutPresent removes the candidates that have a message or need none, and counts each kind.
func ruleOutPresent(ctx context.Context, rows examined, c ledger.Continuity, counts *VerifyResult) (err error) {
	events := rows.ledger.Events

	// If a purged event was replayed and that copy is deleted, its first receipt must not excuse it.
	if err := rows.candidates.mark(ctx, counts.Damage.MissingInHoles(), inHole); err != nil {
		return err
	}

	if counts.InStream, err = rows.candidates.modify(ctx, ruleOutInStreamSQL); err != nil {
		return err
	}
	if counts.SkippedCount, err = rows.candidates.ruleOut(ctx, events.Skipped(), found); err != nil {
		return err
	}
	if counts.PurgedCount, err = rows.candidates.ruleOut(ctx, events.Purged(c), found); err != nil {
		return err
	}

	counts.AgedOutCount, err = rows.candidates.ruleOut(ctx, events.Excused(c), found)

	return err
}

// ruleOutUnderway removes the candidates that are in the slot, owed, or dead letters.
func ruleOutUnderway(ctx context.Context, rows examined) error {
	events := rows.ledger.Events

	if err := rows.candidates.ruleOutListed(ctx, rows.pending); err != nil {
		return err
	}

	if _, err := rows.candidates.ruleOut(ctx, ledger.Union(events.Owed(ledger.Continuity{}), events.DeadLetters()), found); err != nil {
		return err
	}

	// The gap is as of the last audit. Some of its rows may have been settled since.
	_, err := rows.candidates.ruleOut(ctx, events.Settled(0), reported)

	return err
}

// describe completes the result: it lists the missing and duplicate events, and adds the remaining
// counts.
func (v verification) describe(ctx context.Context) (result VerifyResult, err error) {
	result = v.counts

	if result.Missing, err = collect[MissingEvent](ctx, v.conn, listCandidatesSQL, maxListed); err != nil {
		return result, err
	}
	if result.Duplicates, err = collect[Duplicate](ctx, v.conn, listDuplicatesSQL, maxListed); err != nil {
		return result, err
	}

	if result.Discarded, err = v.listDiscarded(ctx, result); err != nil {
		return result, err
	}

	if len(result.Duplicates) > 0 {
		if err := v.conn.QueryRow(ctx, countDuplicatesSQL).Scan(&result.DuplicateCount); err != nil {
			return result, err
		}
	}

	if result.Counts, err = deadletter.Count(ctx, v.conn, v.outbox); err != nil {
		return result, err
	}

	_, err = join(ctx, v.conn, v.table.SQL(countUnknownSQL), nil, &result.UnknownCount)

	return result, err
}

// listDiscarded returns the listed events that are missing although they have valid receipts, and have left no hole.
func (v verification) listDiscarded(ctx context.Context, result VerifyResult) ([]string, error) {
	if len(result.Damage.OfKind(ledger.Missing)) > 0 || result.IsRolledBack {
		return nil, nil
	}

	ids := make([]string, len(result.Missing))
	for i, event := range result.Missing {
		ids[i] = event.EventID
	}

	isStored, err := v.ledger.Events.Among(ctx, ids, v.ledger.Events.Stored())

	return slices.DeleteFunc(ids, func(id string) bool { return !isStored[id] }), err
}

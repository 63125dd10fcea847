package reconcile

import (
	"context"

	"github.com/outbox-cdc/outbox-cdc/internal/store/deadletter"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
)

// verification is a step that only verify and accept take, between [examined] and [finding]: the whole stream
// has been read. Its candidates are the rows that are neither present nor on their way.
type verification struct {
	*workspace

	missing    examined
	continuity ledger.Continuity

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
	continuity, err := ledger.CheckContinuity(ctx, rows.ledger.Log, stream)
	if err != nil {
		return verification{}, err
	}

	rows.progress.Begin("comparing event IDs", 0)

	if counts.InStream, err = rows.candidates.modify(ctx, ruleOutInStreamSQL); err != nil {
		return verification{}, err
	}
	if counts.SkippedCount, err = rows.candidates.ruleOut(ctx, rows.ledger.Events.Skipped(), found); err != nil {
		return verification{}, err
	}
	if counts.AgedOutCount, err = rows.candidates.ruleOut(ctx, rows.ledger.Events.Excused(continuity), found); err != nil {
		return verification{}, err
	}
	if err := ruleOutUnderway(ctx, rows); err != nil {
		return verification{}, err
	}

	counts.MissingCount = rows.candidates.count(found, reported)

	return verification{workspace: rows.workspace, missing: rows, continuity: continuity, counts: counts}, nil
}

// ruleOutUnderway removes the candidates that are in the slot, requested, or dead letters.
func ruleOutUnderway(ctx context.Context, rows examined) error {
	events := rows.ledger.Events

	if err := rows.candidates.ruleOutListed(ctx, rows.pending); err != nil {
		return err
	}

	if _, err := rows.candidates.ruleOut(ctx, ledger.Union(events.Requested(), events.DeadLetters()), found); err != nil {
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

// narrowToUnowed removes the candidates that the leader is going to publish anyway. After a rollback, it restores
// them in their original order, and a repair would add a second copy of each.
func (v verification) narrowToUnowed(ctx context.Context) (finding, error) {
	if _, err := v.missing.candidates.ruleOut(ctx, v.ledger.Events.Owed(v.continuity), found, reported); err != nil {
		return finding{}, err
	}

	// Any other receipt that has been written meanwhile stems from the leader, or from a retry.
	return v.missing.conclude(ctx)
}

// repair has the missing events published.
func (v verification) repair(ctx context.Context, isWholeTable bool) error {
	if err := allowRefill(ctx, v.ledger.Log, v.continuity); err != nil {
		return err
	}

	missing, err := v.narrowToUnowed(ctx)
	if err != nil {
		return err
	}

	// A repair of some period has not looked at the reported gap.
	decided := oweAll(ledger.ReasonRepair)
	decided.keepsGap = !isWholeTable

	_, err = missing.closeGap(ctx, decided)

	return err
}

package reconcile

import (
	"context"
	"time"

	"github.com/jackc/pgerrcode"
	"github.com/jackc/pglogrepl"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/progress"
	"github.com/outbox-cdc/outbox-cdc/internal/store/slot"
)

// recentGapTimeout is how long delivery waits for the search for a gap among the recent rows.
const recentGapTimeout = 5 * time.Second

// RecoverRecent closes the gap that an interruption has left among the recent rows, so that they can be
// published before newer ones. The leader calls it before it reads the slot. If the search takes more than
// five seconds, or cannot be made now, it leaves the gap to [Auditor.Run].
func (a *Auditor) RecoverRecent(ctx context.Context, conn *pg.Conn, outbox definition.Outbox) (recovered int64, err error) {
	if !a.Recovers {
		return 0, nil
	}

	searchCtx, cancel := context.WithTimeout(ctx, recentGapTimeout)
	defer cancel()

	e, notBefore, err := searchRecentRows(searchCtx, conn, outbox)

	// The search has taken too long, or the server has no free slot for a copy.
	isPostponed := searchCtx.Err() != nil || pg.SQLState(err) == pgerrcode.ConfigurationLimitExceeded
	if err != nil && isPostponed {
		return 0, ctx.Err()
	}
	if err != nil {
		return 0, err
	}

	gap, err := e.narrowToGap(ctx, nil)
	if err != nil {
		return 0, err
	}

	d := closeInterruption(gap.base)
	d.request.NotBefore = notBefore

	if gap.outcomeOf(d).owed == 0 {
		return 0, nil
	}

	o, err := gap.commitExclusive(ctx, d, gap.base.state.Phase)

	return o.owed, err
}

// searchRecentRows is the part of [Auditor.RecoverRecent] that has a time limit. It also returns the LSN that the
// missed rows have to follow.
func searchRecentRows(ctx context.Context, conn *pg.Conn, outbox definition.Outbox) (examined, pglogrepl.LSN, error) {
	b, err := beginExclusiveComparison(ctx, conn, outbox, new(progress.Reporter))
	if err != nil {
		return examined{}, 0, err
	}

	// Delivery need not wait for rows that would not be published anyway.
	if len(closeInterruption(b).owe) == 0 || b.hasFormerTable() {
		return b.selectNothing(scope{}).withoutSlot(), 0, nil
	}

	recent, err := b.recentRows(ctx)
	if err != nil {
		return examined{}, 0, err
	}

	selected, err := b.selectUnsettled(ctx, recent)
	if err != nil {
		return examined{}, 0, err
	}

	if selected.candidates.count(found) == 0 {
		return selected.withoutSlot(), 0, nil
	}

	// The caller holds the slot, so only a copy can be read.
	e, err := selected.peekSlot(ctx, slot.PeekCopy)
	if err != nil {
		return examined{}, 0, err
	}

	notBefore, err := endOfOlderEvents(ctx, e)

	return e, notBefore, err
}

// endOfOlderEventsSQL finds the first missed row, and then the first event in the slot that follows it.
//
// An event that is no candidate either has a receipt already, as after a crash, or was committed just now. It says
// nothing about the order. One without a row is taken to be from a table that this one has replaced.
const endOfOlderEventsSQL = `
	WITH missed AS (
		SELECT min(n) AS n
		FROM pg_temp.outbox_candidate c
		WHERE kind = 'found' AND NOT EXISTS (SELECT FROM pg_temp.outbox_pending p WHERE p.event_id = c.event_id)
	), event AS (
		SELECT commit_lsn, bool_and(c.n IS NULL OR c.n < (TABLE missed)) OVER (ORDER BY p.n) AS is_older
		FROM pg_temp.outbox_pending p
		LEFT JOIN pg_temp.outbox_candidate c ON c.event_id = p.event_id AND kind = 'found'
		WHERE c.n IS NOT NULL
		   OR (SELECT true FROM {outbox} o WHERE o.{id_column} = nullif(p.event_id, '')::{id_type} LIMIT 1) IS NULL
	)
	SELECT coalesce(max(commit_lsn) + 1, 0) FROM event WHERE is_older`

// endOfOlderEvents returns the LSN up to which the slot holds only rows that precede the gap in the table, or
// zero. If a publication is changed and changed back while no forwarder runs, the slot may hold rows 1 to 3 and
// 7 to 9. Rows 4 to 6 then have to be published in between, and not ahead of the whole backlog.
func endOfOlderEvents(ctx context.Context, e examined) (pglogrepl.LSN, error) {
	if e.pending.count == 0 {
		return 0, nil
	}

	var end int64
	_, err := join(ctx, e.conn, e.table.SQL(endOfOlderEventsSQL), nil, &end)

	return pglogrepl.LSN(end), err
}

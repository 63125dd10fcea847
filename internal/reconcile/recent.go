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

// Say that the slot has missed rows 4 to 6 while no forwarder ran. The audit would find them, but by
// then the new leader would have published row 7. So a leader that starts after an interruption first
// makes a quick comparison of the recent rows: those after the audit's cursor, which no audit has
// cleared yet.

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

	examinedRows, notBefore, err := searchRecentRows(searchCtx, conn, outbox)

	// The search has taken too long, or the server has no free slot for a copy.
	isPostponed := searchCtx.Err() != nil || pg.SQLState(err) == pgerrcode.ConfigurationLimitExceeded
	if err != nil && isPostponed {
		return 0, ctx.Err()
	}
	if err != nil {
		return 0, err
	}

	gap, err := examinedRows.narrowToGap(ctx, nil)
	if err != nil {
		return 0, err
	}

	decided := closeInterruption(gap.base)
	decided.request.NotBefore = notBefore

	// Anything but publishing, such as reporting a gap, is left to the audit.
	if gap.countEvents(decided).owed == 0 {
		return 0, nil
	}

	counts, err := gap.commitExclusive(ctx, decided, gap.base.state.Phase)

	return counts.owed, err
}

// searchRecentRows is the part of [Auditor.RecoverRecent] that has a time limit. It also returns the LSN that the
// missed rows have to follow.
func searchRecentRows(ctx context.Context, conn *pg.Conn, outbox definition.Outbox) (examined, pglogrepl.LSN, error) {
	base, err := beginExclusiveComparison(ctx, conn, outbox, new(progress.Reporter))
	if err != nil {
		return examined{}, 0, err
	}

	// Delivery need not wait for rows that would not be published anyway.
	if len(closeInterruption(base).owe) == 0 || base.hasFormerTable() {
		return base.selectNothing(scope{}).withoutSlot(), 0, nil
	}

	recent, err := base.recentRows(ctx)
	if err != nil {
		return examined{}, 0, err
	}

	selected, err := base.selectUnsettled(ctx, recent)
	if err != nil {
		return examined{}, 0, err
	}

	if selected.candidates.count(found) == 0 {
		return selected.withoutSlot(), 0, nil
	}

	// The caller holds the slot, so only a copy can be read.
	examinedRows, err := selected.peekSlot(ctx, slot.PeekCopy)
	if err != nil {
		return examined{}, 0, err
	}

	notBefore, err := endOfOlderEvents(ctx, examinedRows)

	return examinedRows, notBefore, err
}

// endOfOlderEventsSQL joins the candidates c, whose n is their place in the table, with the slot's
// events p, whose n is their place in the slot. For the example of [endOfOlderEvents], missed is 4,
// the first candidate that the slot does not hold, and event has:
//
//	row         1     2     3     7      8      9
//	commit_lsn  104   112   120   200    208    216
//	is_older    true  true  true  false  false  false
//
// bool_and keeps is_older false from the first newer row on, even if an older one was committed
// later. The result is 121: a request follows the commits before its LSN, and that has to include
// 120.
//
// An event that has a row but is no candidate is left out. It either has a receipt already, as after
// a crash, or was committed just now, and says nothing about the order. One without a row counts as
// older, because it is taken to be from a table that this one has replaced.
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
func endOfOlderEvents(ctx context.Context, examinedRows examined) (pglogrepl.LSN, error) {
	if examinedRows.pending.count == 0 {
		return 0, nil
	}

	var end int64
	_, err := join(ctx, examinedRows.conn, examinedRows.table.SQL(endOfOlderEventsSQL), nil, &end)

	return pglogrepl.LSN(end), err
}

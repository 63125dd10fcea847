package reconcile

import (
	"context"
	"errors"
	"time"

	"github.com/jackc/pgerrcode"
	"github.com/jackc/pglogrepl"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/progress"
	"github.com/outbox-cdc/outbox-cdc/internal/store/slot"
)

// RecoverRecent queues the rows that the replication slot has recently missed, so that they are
// published before newer ones, and returns their number. A new leader calls it before it reads the
// slot.
//
// Say that the table was removed from the publication for a while, and the slot has missed rows 4 to
// 6. The periodic audit would find this gap, but only after the leader has published row 7.
//
// Delivery waits for RecoverRecent, so it searches only the recent rows, which no audit has checked
// yet. If that takes more than five seconds, or is impossible now, the gap is left to [Auditor.Run].
func (a *Auditor) RecoverRecent(ctx context.Context, conn *pg.Conn, outbox definition.Outbox) (recovered int64, err error) {
	if !a.Recovers {
		return 0, nil
	}

	searchCtx, cancel := context.WithTimeout(ctx, recentGapTimeout)
	defer cancel()

	examinedRows, notBefore, err := searchRecentRows(searchCtx, conn, outbox)

	// The search has taken too long, or the server has no free slot for a copy.
	isPostponed := searchCtx.Err() != nil || pg.SQLState(err) == pgerrcode.ConfigurationLimitExceeded
	switch {
	case errors.Is(err, errNeedsOperator):
		return 0, nil
	case err != nil && isPostponed:
		// Leaving the gap to the audit is no failure, unless the caller itself has been canceled.
		return 0, ctx.Err()
	case err != nil:
		return 0, err
	}

	gap, err := examinedRows.narrowToGap(ctx)
	if err != nil {
		return 0, err
	}

	decided := decideAfterInterruption(gap.base)
	decided.request.NotBefore = notBefore

	// Anything but publishing, such as reporting a gap, is left to the audit.
	if gap.countEvents(decided).owed == 0 {
		return 0, nil
	}

	counts, err := gap.commitExclusive(ctx, decided, gap.base.state.Stage)

	return counts.owed, err
}

// errNeedsOperator means that no search was made, because the leader could not act on the result.
var errNeedsOperator = errors.New("missed rows are left to an operator")

// recentGapTimeout limits how long [Auditor.RecoverRecent] searches.
const recentGapTimeout = 5 * time.Second

// searchRecentRows selects the recent rows whose delivery is not on record, and reads which of them
// the slot still holds. It also returns the LSN at which the others belong; see [endOfOlderEvents].
func searchRecentRows(ctx context.Context, conn *pg.Conn, outbox definition.Outbox) (examined, pglogrepl.LSN, error) {
	base, err := beginExclusiveComparison(ctx, conn, outbox, new(progress.Reporter))
	if err != nil {
		return examined{}, 0, err
	}

	// Do not delay delivery for a search if whatever it finds would be left to an operator.
	if len(decideAfterInterruption(base).publish) == 0 || base.hasFormerTable() {
		return examined{}, 0, errNeedsOperator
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
		return selected.skipSlotExamination(), 0, nil
	}

	// The caller holds the slot, so only a copy can be read.
	examinedRows, err := selected.peekSlot(ctx, slot.PeekCopy)
	if err != nil {
		return examined{}, 0, err
	}

	notBefore, err := endOfOlderEvents(ctx, examinedRows)

	return examinedRows, notBefore, err
}

// endOfOlderEvents returns the LSN at which the missed rows fit into the slot's backlog, or zero if
// they come first. If the slot holds rows 1 to 3 and 7 to 9, rows 4 to 6 belong just after the commit
// of row 3.
func endOfOlderEvents(ctx context.Context, examinedRows examined) (pglogrepl.LSN, error) {
	if examinedRows.pending.count == 0 {
		return 0, nil
	}

	var end int64
	_, err := join(ctx, examinedRows.conn, examinedRows.table.SQL(endOfOlderEventsSQL), nil, &end)

	return pglogrepl.LSN(end), err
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

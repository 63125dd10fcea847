package leaderreport

import (
	"context"
	"fmt"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/store/statedb"
)

// Store stores and reads the reports of one outbox. It is safe for concurrent use if its connection is.
type Store struct {
	db     statedb.DB
	outbox definition.Outbox
}

// New returns the Store of an outbox.
func New(conn statedb.Conn, outbox definition.Outbox) Store {
	return Store{db: statedb.New(conn, outbox), outbox: outbox}
}

// Summary is the state of an outbox as PostgreSQL records it: what the leader has last reported, and
// how much work waits for the leader or for an operator. The status is built from it.
type Summary struct {
	// Leader is zero if no leader has reported yet, and Failover is nil if there has been none.
	Leader   Report
	Failover *Failover

	ledger.Overview
}

// reportsSQL returns a row even for an unknown outbox.
const reportsSQL = `
	SELECT coalesce(leader, '{}'), failover
	FROM (SELECT) one_row
	LEFT JOIN {schema}.outbox_source ON source = $1`

// Summary reads the summary. It is cheap enough to be polled.
func (s Store) Summary(ctx context.Context) (summary Summary, err error) {
	// The leader reports what it has recorded. With the ledger read second, a failover that is reported as complete
	// always comes with its incidents.
	if err := s.db.QueryRow(ctx, reportsSQL, s.db.Source).Scan(&summary.Leader, &summary.Failover); err != nil {
		return Summary{}, fmt.Errorf("read the leader's report: %w", err)
	}

	summary.Overview, err = ledger.New(s.db.Conn, s.outbox).Reports.Overview(ctx)

	return summary, err
}

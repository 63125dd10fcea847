//go:build soak

package operations

import (
	"context"
	"fmt"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// fate is what the producer knows about an event.
type fate string

const (
	// inDoubt is an event whose commit has not been confirmed. It may or may not arrive.
	inDoubt fate = "in doubt"

	committed fate = "committed"

	// undone is a committed event that PostgreSQL has lost in a failover or a restore.
	undone fate = "undone"

	// unreplicated is an event that the synchronous standby server has never received. It must not arrive.
	unreplicated fate = "unreplicated"
)

// journalEntry is the producer's own record of an event.
type journalEntry struct {
	// number is in the payload. Unlike an event ID from a sequence, it is never reissued.
	number int

	id   string
	fate fate

	// commitRank is the place of the event in commit order.
	commitRank int

	// mayBeLate is why it may follow newer events if it is published from the table, or nil.
	mayBeLate *exemption

	// mayBeAbsent is why it need not be delivered, or nil.
	mayBeAbsent *exemption

	// isReplayed means that an operator has asked for it with replay.
	isReplayed bool

	// isPoison means that it was written too large to be published.
	isPoison bool

	// isDiscarded means that dead-letter discard has succeeded for it.
	isDiscarded bool

	// isRowDeleted means that the producer or a migration has deleted its row.
	isRowDeleted bool

	// isForgotten means that its ID is a number, and that its table has been replaced by an empty one.
	isForgotten bool

	// isPruned means that retention had deleted its row before the latest loss of messages.
	isPruned bool

	// mayPassForPruned means that its stream has been deleted, and that its receipt may have had a pruned row too.
	mayPassForPruned bool

	// isPurged means that an operator has purged a message of it.
	isPurged bool

	// isAwaited means that wait has succeeded since its commit, so that it must have a receipt.
	isAwaited bool
}

func (e *journalEntry) String() string { return fmt.Sprintf("%d (%s)", e.number, e.id) }

// hasNoRow reports whether the row is known to be gone, for a good reason.
func (e *journalEntry) hasNoRow() bool { return e.isRowDeleted || e.isPruned }

// aggregates is how many aggregates the events are spread over, so that some flow while one is held.
const aggregates = 3

func (e *journalEntry) aggregateID() string { return strconv.Itoa(e.number % aggregates) }

// steadyProducer writes to each outbox in turn, one transaction at a time, so that it knows the commit order.
type steadyProducer struct {
	tb          testing.TB
	databaseURL string
	pipelines   []*pipeline

	// mu guards the fields below, and the journal and the column names of each pipeline.
	mu      sync.Mutex
	conn    *pgx.Conn
	commits int
}

func startSteadyProducer(tb testing.TB, databaseURL string, pipelines []*pipeline) *steadyProducer {
	const interval = 200 * time.Millisecond

	p := &steadyProducer{tb: tb, databaseURL: databaseURL, pipelines: pipelines}
	tb.Cleanup(p.disconnect)

	repeatUntilCleanup(tb, func(ctx context.Context) {
		_ = p.writeEach(ctx) // The journal has the outcome.
		e2e.Pause(ctx, interval)
	})

	return p
}

// repeatUntilCleanup calls a function again and again, on a goroutine that the test's cleanup waits for.
func repeatUntilCleanup(tb testing.TB, step func(context.Context)) {
	var running sync.WaitGroup
	tb.Cleanup(running.Wait)

	running.Go(func() {
		for ctx := tb.Context(); ctx.Err() == nil; {
			step(ctx)
		}
	})
}

// paused runs a function between two transactions of the producer.
func (p *steadyProducer) paused(do func()) {
	p.mu.Lock()
	defer p.mu.Unlock()

	do()
}

// commit blocks until it has committed n events to each outbox.
func (p *steadyProducer) commit(n int) {
	p.tb.Helper()

	for range n {
		testenv.Eventually(p.tb, testenv.Timeout, func() error { return p.writeEach(p.tb.Context()) })
	}
}

func (p *steadyProducer) writeEach(ctx context.Context) (err error) {
	ctx, cancel := context.WithTimeout(ctx, testenv.Timeout)
	defer cancel()

	p.mu.Lock()
	defer p.mu.Unlock()

	if p.conn == nil {
		if p.conn, err = pgx.Connect(ctx, p.databaseURL); err != nil {
			return err
		}
	}

	for _, target := range p.pipelines {
		entry, tx, err := target.beginEvent(ctx, p.conn, "placed", 0)
		if err == nil {
			err = p.commitEvent(ctx, entry, tx)
		}

		if err != nil {
			p.disconnect()
			return err
		}
	}

	return nil
}

// commitEvent requires the lock.
func (p *steadyProducer) commitEvent(ctx context.Context, entry *journalEntry, tx pgx.Tx) error {
	p.commits++
	entry.commitRank = p.commits

	if err := tx.Commit(ctx); err != nil {
		return err
	}

	entry.fate = committed

	return nil
}

// mustCommitEvent writes an event on a connection of the caller's. It requires the producer's lock.
func (p *pipeline) mustCommitEvent(conn *pgx.Conn, eventType string, paddingBytes int) *journalEntry {
	p.TB.Helper()

	ctx := testenv.Context(p.TB, testenv.Timeout)

	entry, tx, err := p.beginEvent(ctx, conn, eventType, paddingBytes)
	if err == nil {
		err = p.site.producer.commitEvent(ctx, entry, tx)
	}

	if err != nil {
		p.TB.Fatal(err)
	}

	return entry
}

// lastCommit returns the rank of the newest commit. It requires the lock.
func (p *steadyProducer) lastCommit() int { return p.commits }

// undoAfter records that PostgreSQL has lost the commits after a rank. It requires the lock.
func (p *steadyProducer) undoAfter(commitRank int) {
	for _, target := range p.pipelines {
		for _, entry := range target.journal {
			if entry.commitRank > commitRank {
				entry.fate = undone
			}
		}
	}
}

func (p *steadyProducer) disconnect() {
	if p.conn != nil {
		_ = p.conn.PgConn().Conn().Close() // The server may be gone.
		p.conn = nil
	}
}

// beginEvent inserts an event with some padding, and leaves its transaction open. It requires the producer's lock.
func (p *pipeline) beginEvent(ctx context.Context, conn *pgx.Conn, eventType string, paddingBytes int) (*journalEntry, pgx.Tx, error) {
	const (
		insertSQL = `
			INSERT INTO %s (aggregate_type, aggregate_id, event_type, %s)
			VALUES ($1, $4, $5, jsonb_build_object('number', $2::int, 'padding', repeat('x', $3::int)))
			RETURNING %s::text`

		deleteSQL = `DELETE FROM %s WHERE %s = $1`
	)

	entry := &journalEntry{number: len(p.journal), fate: inDoubt, isRowDeleted: p.setup.areRowsDeleted}
	p.journal = append(p.journal, entry)

	tx, err := conn.Begin(ctx)
	if err != nil {
		return nil, nil, err
	}

	// A prepared statement would not survive the changes of the table.
	insert := fmt.Sprintf(insertSQL, p.Table, p.payloadColumn, p.idColumn)
	err = tx.QueryRow(ctx, insert, pgx.QueryExecModeExec, p.aggregateType, entry.number, paddingBytes, entry.aggregateID(), eventType).
		Scan(&entry.id)

	if err == nil && p.setup.areRowsDeleted {
		_, err = tx.Exec(ctx, fmt.Sprintf(deleteSQL, p.Table, p.idColumn), pgx.QueryExecModeExec, entry.id)
	}

	return entry, tx, err
}

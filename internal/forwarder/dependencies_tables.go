package forwarder

import (
	"context"
	"log/slog"
	"time"

	"github.com/jackc/pglogrepl"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/reconcile"
	"github.com/outbox-cdc/outbox-cdc/internal/store/deadletter"
	"github.com/outbox-cdc/outbox-cdc/internal/store/outboxtable"
	"github.com/outbox-cdc/outbox-cdc/internal/store/slot"
)

// This file connects a session to the outbox table and the table of dead letters. It only chooses a
// connection and a timeout for each call. The SQL is in the packages that own the tables.

const (
	// auditTimeout is long because an audit, or the adoption of a table, may read every row.
	auditTimeout = 6 * time.Hour

	// minWriteBytesPerSecond extends the timeout for storing large dead letters.
	minWriteBytesPerSecond = 1 << 20
)

// sqlOutboxTable is the outboxTable that queries PostgreSQL.
type sqlOutboxTable struct {
	db      *pg.Pool
	outbox  *definition.Outbox
	auditor reconcile.Auditor
	log     *slog.Logger
}

// acceptRelation accepts partitions of the table, and the table itself under a former name.
func (t *sqlOutboxTable) acceptRelation(relation decode.Relation) (bool, error) {
	ctx, cancel := context.WithTimeout(context.Background(), sqlTimeout)
	defer cancel()

	table := t.outbox.Table

	var matches bool

	err := t.db.Dedicated(ctx, func(conn *pg.Conn) (err error) {
		matches, err = slot.IsOutboxRelation(ctx, conn, table, relation)

		return err
	})
	if err != nil {
		return false, err
	}

	if !matches {
		t.log.Warn("the publication includes a table that is not the outbox: its rows are not forwarded",
			"relation", relation.Table().String(),
			"table", table.String())
	}

	return matches, nil
}

func (t *sqlOutboxTable) readFingerprint(ctx context.Context) (fingerprint outboxtable.Fingerprint, err error) {
	ctx, cancel := context.WithTimeout(ctx, sqlTimeout)
	defer cancel()

	err = t.db.Shared(ctx, func(conn *pg.Conn) error {
		fingerprint, err = outboxtable.ReadFingerprint(ctx, conn, *t.outbox)

		return err
	})

	return fingerprint, err
}

// withTable runs work on a shared connection, with the columns that the outbox table has now.
func withTable(ctx context.Context, db *pg.Pool, outbox definition.Outbox, work func(*pg.Conn, outboxtable.Table) error) error {
	return db.Shared(ctx, func(conn *pg.Conn) error {
		table, err := outboxtable.Describe(ctx, conn, outbox)
		if err != nil {
			return err
		}

		return work(conn, table)
	})
}

func (t *sqlOutboxTable) readRows(ctx context.Context, eventIDs []string) (rows []*decode.Event, err error) {
	err = withTable(ctx, t.db, *t.outbox, func(conn *pg.Conn, table outboxtable.Table) error {
		rows, err = table.ReadRows(ctx, conn, eventIDs)

		return err
	})

	return rows, err
}

func (t *sqlOutboxTable) findRows(ctx context.Context, eventIDs []string) (hasRow map[string]bool, err error) {
	err = withTable(ctx, t.db, *t.outbox, func(conn *pg.Conn, table outboxtable.Table) error {
		hasRow, err = table.Existing(ctx, conn, eventIDs)

		return err
	})

	return hasRow, err
}

func (t *sqlOutboxTable) adopt(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, auditTimeout)
	defer cancel()

	return t.db.Dedicated(ctx, func(conn *pg.Conn) error {
		return reconcile.AdoptTable(ctx, conn, *t.outbox, t.log)
	})
}

func (t *sqlOutboxTable) recoverRecent(ctx context.Context) (recovered int64, err error) {
	err = t.db.Dedicated(ctx, func(conn *pg.Conn) error {
		recovered, err = t.auditor.RecoverRecent(ctx, conn, *t.outbox)

		return err
	})

	return recovered, err
}

func (t *sqlOutboxTable) audit(ctx context.Context) (result reconcile.AuditResult, err error) {
	ctx, cancel := context.WithTimeout(ctx, auditTimeout)
	defer cancel()

	// The audit creates temporary tables and changes settings, so it cannot use the pool.
	err = t.db.Dedicated(ctx, func(conn *pg.Conn) error {
		result, err = t.auditor.Run(ctx, conn, *t.outbox)
		return err
	})

	return result, err
}

// sqlDeadLetterStore is the deadLetterStore that uses the table outbox_dead_letter.
type sqlDeadLetterStore struct {
	db     *pg.Pool
	outbox *definition.Outbox
}

func (s *sqlDeadLetterStore) loadDeadLetters(
	ctx context.Context, source string, from pglogrepl.LSN,
) (positions map[decode.Position]bool, storedLSN pglogrepl.LSN, err error) {
	ctx, cancel := context.WithTimeout(ctx, connectTimeout)
	defer cancel()

	err = s.db.Dedicated(ctx, func(conn *pg.Conn) error {
		positions, storedLSN, err = deadletter.PositionsFrom(ctx, conn, *s.outbox, source, from)
		return err
	})

	return positions, storedLSN, err
}

func (s *sqlDeadLetterStore) readHolds(ctx context.Context, source string, released []int64) (holds []deadletter.Hold, err error) {
	err = s.db.Shared(ctx, func(conn *pg.Conn) error {
		holds, err = deadletter.ReadHolds(ctx, conn, *s.outbox, source, released)

		return err
	})

	return holds, err
}

func (s *sqlDeadLetterStore) readCopies(ctx context.Context, numbers []int64) (events []*decode.Event, err error) {
	err = withTable(ctx, s.db, *s.outbox, func(conn *pg.Conn, table outboxtable.Table) error {
		events, err = deadletter.ReadCopies(ctx, conn, *s.outbox, table, numbers)

		return err
	})

	return events, err
}

func (s *sqlDeadLetterStore) storeDeadLetters(
	ctx context.Context, batch deadletter.Batch,
) (storedLSN pglogrepl.LSN, err error) {
	totalBytes := 0
	for _, e := range batch.Entries {
		totalBytes += e.Event.Size()
	}

	transferTime := time.Duration(totalBytes/minWriteBytesPerSecond) * time.Second

	ctx, cancel := context.WithTimeout(ctx, connectTimeout+transferTime)
	defer cancel()

	err = s.db.Shared(ctx, func(conn *pg.Conn) error {
		storedLSN, err = deadletter.Store(ctx, conn, *s.outbox, batch)
		return err
	})

	return storedLSN, err
}

package forwarder

import (
	"context"
	"fmt"
	"log/slog"
	"time"

	"github.com/jackc/pglogrepl"
	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/config"
	"github.com/outbox-cdc/outbox-cdc/internal/deadletter"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/outboxtable"
	"github.com/outbox-cdc/outbox-cdc/internal/reconcile"
)

const (
	auditTimeout = 6 * time.Hour

	// minWriteBytesPerSecond extends the timeout for storing large dead letters.
	minWriteBytesPerSecond = 1 << 20
)

// matchRelationSQL reports whether the table named $2 exists, and whether the relation with OID $1
// is that table or one of its partitions.
const matchRelationSQL = `
	SELECT
		outbox.oid IS NOT NULL,
		coalesce(
			outbox.oid = $1::oid OR outbox.oid IN (SELECT pg_partition_ancestors($1::oid::regclass)),
			false
		)
	FROM (SELECT to_regclass($2)::oid) AS outbox (oid)`

// sqlOutboxTable is the outboxTable that queries PostgreSQL.
type sqlOutboxTable struct {
	db      *database
	outbox  config.Outbox
	auditor reconcile.Auditor
	log     *slog.Logger
}

// acceptRelation accepts partitions of the table, and the table itself under a former name.
func (t *sqlOutboxTable) acceptRelation(relation decode.Relation) (bool, error) {
	ctx, cancel := context.WithTimeout(context.Background(), sqlTimeout)
	defer cancel()

	table := t.outbox.Table

	var tableExists, matches bool
	err := t.db.withNewConn(ctx, func(conn *pgx.Conn) error {
		return conn.QueryRow(ctx, matchRelationSQL, relation.OID, table.Sanitize()).Scan(&tableExists, &matches)
	})
	if err != nil {
		return false, err
	}

	// The relation may be the renamed outbox, so its rows must not be skipped.
	if !tableExists {
		message := fmt.Sprintf("table %s does not exist, and the publication includes %s", table, relation.Table())

		return false, fault.NewOperator(fault.CodeTableMissing, message, "outbox-cdc setup", nil)
	}

	if !matches {
		t.log.Warn("the publication includes a table that is not the outbox: its rows are not forwarded",
			"relation", relation.Table().String(),
			"table", table.String())
	}

	return matches, nil
}

func (t *sqlOutboxTable) readRows(ctx context.Context, eventIDs []string, visit func(int, *decode.Event) error) error {
	return t.db.withPooledConn(ctx, func(conn *pgx.Conn) error {
		return outboxtable.ReadRows(ctx, conn, t.outbox, eventIDs, visit)
	})
}

func (t *sqlOutboxTable) audit(ctx context.Context) (result reconcile.AuditResult, err error) {
	ctx, cancel := context.WithTimeout(ctx, auditTimeout)
	defer cancel()

	// The audit creates temporary tables and changes settings, so it cannot use the pool.
	err = t.db.withNewConn(ctx, func(conn *pgx.Conn) error {
		result, err = t.auditor.Run(ctx, conn, t.outbox)
		return err
	})

	return result, err
}

// sqlDeadLetterStore is the deadLetterStore that uses the table outbox_dead_letter.
type sqlDeadLetterStore struct {
	db     *database
	outbox config.Outbox
}

func (s *sqlDeadLetterStore) loadDeadLetters(
	ctx context.Context, source string, from pglogrepl.LSN,
) (positions map[decode.Position]bool, storedLSN pglogrepl.LSN, err error) {
	ctx, cancel := context.WithTimeout(ctx, connectTimeout)
	defer cancel()

	err = s.db.withNewConn(ctx, func(conn *pgx.Conn) error {
		positions, storedLSN, err = deadletter.PositionsFrom(ctx, conn, s.outbox, source, from)
		return err
	})

	return positions, storedLSN, err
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

	err = s.db.withPooledConn(ctx, func(conn *pgx.Conn) error {
		storedLSN, err = deadletter.Store(ctx, conn, s.outbox, batch)
		return err
	})

	return storedLSN, err
}

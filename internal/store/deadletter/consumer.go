package deadletter

import (
	"bytes"
	"context"
	"encoding/csv"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// OfConsumer is an open dead letter of a consumer that uses package inbox. Unlike a dead letter of the
// forwarder, it stands for an event that has been delivered, and it holds back no other event.
type OfConsumer struct {
	Consumer string `json:"-"`
	EventID  string `json:"-"`

	// Table is the qualified name of the table that has the dead letter.
	Table      string `json:"table"`
	ReasonCode string `json:"reason_code"`
	Reason     string `json:"reason"`
}

// consumerTimeout limits the time for reading the consumers' tables, which may be locked or very large.
const consumerTimeout = 2 * time.Second

// consumerTablesSQL lists the consumers' tables of dead letters that the current role may read.
const consumerTablesSQL = `
	SELECT format('%I.%I', nspname, relname)
	FROM pg_class c
	JOIN pg_namespace n ON n.oid = relnamespace
	WHERE relname = 'inbox_dead_letter' AND relkind = 'r' AND relpersistence <> 't' AND NOT relrowsecurity
	  AND has_schema_privilege(n.oid, 'USAGE') AND has_any_column_privilege(c.oid, 'SELECT')
	ORDER BY 1`

// OfConsumers returns the open dead letters that consumers in the same database have for some events of an
// outbox. It omits the tables that it cannot read. If it runs out of time, the connection may be closed.
func OfConsumers(ctx context.Context, conn *pg.Conn, outbox definition.Outbox, eventIDs []string) []OfConsumer {
	ctx, cancel := context.WithTimeout(ctx, consumerTimeout)
	defer cancel()

	rows, _ := conn.Query(ctx, consumerTablesSQL) // CollectRows returns the error.

	tables, err := pgx.CollectRows(rows, pgx.RowTo[string])
	if err != nil {
		return nil
	}

	var found []OfConsumer

	for _, table := range tables {
		for _, deadLetter := range readConsumerTable(ctx, conn, table) {
			// Package inbox stores an ID other than a UUID as <stream>/<source>/<percent-encoded ID>.
			if encoded, ok := strings.CutPrefix(deadLetter.EventID, outbox.Stream+"/"+outbox.Source+"/"); ok {
				deadLetter.EventID, _ = url.PathUnescape(encoded) // An invalid ID becomes empty, and matches no event.
			}

			if slices.Contains(eventIDs, deadLetter.EventID) {
				found = append(found, deadLetter)
			}
		}
	}

	return found
}

// readConsumerTable returns the open dead letters of one table, or nil if the table cannot be read.
//
// Any role may own such a table, and an administrator may be the one who reads it. COPY is used because, unlike
// the planner of a query, it evaluates none of the owner's expressions, such as those of an index.
func readConsumerTable(ctx context.Context, conn *pg.Conn, table string) []OfConsumer {
	var output bytes.Buffer

	statement := "COPY " + table + " (consumer, event_id, reason_code, reason, resolved_at) TO STDOUT (FORMAT csv)"
	if _, err := conn.PgConn().CopyTo(ctx, &output, statement); err != nil {
		return nil
	}

	rows, err := csv.NewReader(&output).ReadAll()
	if err != nil {
		return nil
	}

	var open []OfConsumer

	for _, row := range rows {
		if resolvedAt := row[4]; resolvedAt == "" {
			open = append(open, OfConsumer{Consumer: row[0], EventID: row[1], ReasonCode: row[2], Reason: row[3], Table: table})
		}
	}

	return open
}

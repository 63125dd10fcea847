package inbox

import (
	"context"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestPruneDeletesOldRowsOfOneConsumer(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	testenv.Exec(t, f.databaseURL,
		"INSERT INTO inbox SELECT 'billing', 'old' || n, now() - interval '2 hours' FROM generate_series(1, 12000) n",
		"INSERT INTO inbox SELECT 'billing', 'new' || n, now() - interval '59 minutes' FROM generate_series(1, 5) n",
		"INSERT INTO inbox VALUES ('mail', 'old1', now() - interval '2 hours')",
		`INSERT INTO inbox_attempt (consumer, event_id, last_failed_at)
			VALUES ('billing', 'old3', now() - interval '2 hours'), ('billing', 'new3', now())`,
		`INSERT INTO inbox_dead_letter (consumer, event_id, event_type, aggregate_type, aggregate_id,
				stream, stream_sequence, subject, headers, reason_code, reason, attempts, resolved_at)
			SELECT 'billing', 'old' || n, '', '', '', '', n, '', '{}', '', '', 1, CASE WHEN n = 1 THEN now() END FROM generate_series(1, 2) n`)
	// A row that somebody has locked is left for the next time.
	locked, err := testenv.Connect(t, f.databaseURL).Begin(t.Context())
	if err == nil {
		_, err = locked.Exec(t.Context(), "SELECT FROM inbox WHERE event_id = 'old7' FOR UPDATE")
	}
	if err != nil {
		t.Fatal(err)
	}
	if deleted, err := Prune(t.Context(), f.pool(), "billing", time.Hour); err != nil || deleted != 11998 {
		t.Errorf("%d deleted: %v", deleted, err)
	}
	got := f.query("SELECT string_agg(consumer || ' ' || event_id, ', ' ORDER BY 1) FROM inbox WHERE event_id LIKE 'old%'")
	if got != "billing old2, billing old7, mail old1" {
		t.Errorf("left are %s", got)
	}
	if got := f.query("SELECT event_id FROM inbox_attempt"); got != "new3" {
		t.Errorf("attempts are left of %s", got)
	}
	f.run(insert, func(c *Config) { c.Name, c.Retention = "mail", time.Hour })
	f.eventually("0", "SELECT count(*) FROM inbox WHERE consumer = 'mail'")
}

func TestOnceRefusesAnEmptyID(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	err := pgx.BeginFunc(t.Context(), f.pool(), func(tx pgx.Tx) error {
		_, err := Once(context.Background(), tx, "billing", "")
		return err
	})
	if err == nil {
		t.Error("no error")
	}
}

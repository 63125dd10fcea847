package inbox

import (
	"testing"
	"time"
)

const seedPruneSQL = `
INSERT INTO inbox SELECT 'billing', 'old' || n, now() - interval '2 hours' FROM generate_series(1, 12000) n;
INSERT INTO inbox SELECT 'billing', 'new' || n, now() - interval '59 minutes' FROM generate_series(1, 5) n;
INSERT INTO inbox VALUES ('mail', 'old1', now() - interval '2 hours');

INSERT INTO inbox_attempt (consumer, event_id, last_failed_at)
VALUES ('billing', 'old3', now() - interval '2 hours'),
       ('billing', 'new3', now());

INSERT INTO inbox_dead_letter (
    consumer, event_id, resolved_at, event_type, aggregate_type, aggregate_id,
    stream, stream_sequence, subject, headers, reason_code, reason, attempts)
VALUES ('billing', 'old1', now(), '', '', '', '', 1, '', '{}', '', '', 1),
       ('billing', 'old2', NULL,  '', '', '', '', 2, '', '{}', '', '', 1)`

func TestPruneDeletesOldRowsOfOneConsumer(t *testing.T) {
	t.Parallel()

	f := newFixture(t)
	f.exec(seedPruneSQL)

	other := f.begin()
	_, err := other.Exec(t.Context(), "SELECT FROM inbox WHERE event_id = 'old7' FOR UPDATE")
	must(t, err)

	deleted, err := Prune(t.Context(), f.pool(), "billing", time.Hour)
	if err != nil || deleted != 11998 {
		t.Errorf("Prune = %d, %v; want 11998", deleted, err)
	}

	// The unresolved dead letter, the locked row and the other consumer's row remain.
	f.expectQuery("billing/old2 billing/old7 mail/old1",
		"SELECT consumer || '/' || event_id FROM inbox WHERE event_id LIKE 'old%' ORDER BY 1")
	f.expectQuery("new3", "SELECT event_id FROM inbox_attempt")

	f.run(writeEffect, Config{Name: "mail", Retention: time.Hour})
	f.eventually("0", "SELECT count(*) FROM inbox WHERE consumer = 'mail'")
}

func TestPruneRemovesPayloadsResolvedForTheRetention(t *testing.T) {
	t.Parallel()

	const seedSQL = `
		INSERT INTO inbox_dead_letter (
			consumer, event_id, resolved_at, dead_at, payload, event_type, aggregate_type, aggregate_id,
			stream, stream_sequence, subject, headers, reason_code, reason, attempts)
		SELECT consumer, event_id, now() - age::interval, now() - interval '1 day', 'body', '', '', '',
			'', 1, '', '{}', '', '', 1
		FROM (VALUES ('billing', 'expired', '61 minutes'),
		             ('billing', 'recent', '59 minutes'),
		             ('billing', 'open', NULL),
		             ('mail', 'foreign', '61 minutes')) AS letters (consumer, event_id, age)`

	f := newFixture(t)
	f.exec(seedSQL)

	_, err := Prune(t.Context(), f.pool(), "billing", time.Hour)
	must(t, err)

	f.expectQuery("expired", "SELECT event_id FROM inbox_dead_letter WHERE payload IS NULL")
	f.expectQuery("foreign open recent", "SELECT event_id FROM inbox_dead_letter WHERE payload = 'body' ORDER BY 1")
}

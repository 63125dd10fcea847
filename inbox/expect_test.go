package inbox

import (
	"context"
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// expectQuery checks the result of a query.
func (f *fixture) expectQuery(want, sql string) {
	f.tb.Helper()

	if got := f.query(sql); got != want {
		f.tb.Fatalf("%s: got %q, want %q", sql, got, want)
	}
}

// eventually waits until a query has the given result.
func (f *fixture) eventually(want, sql string) {
	f.tb.Helper()

	testenv.Eventually(f.tb, testenv.Timeout, func() error {
		values, err := testenv.TryQuery(f.tb.Context(), f.databaseURL, sql)
		if err != nil {
			return err
		}

		if got := strings.Join(values, " "); got != want {
			return fmt.Errorf("%s: got %q, want %q", sql, got, want)
		}
		return nil
	})
}

// expectAcked waits until every published message has been acknowledged.
func (f *fixture) expectAcked() {
	f.tb.Helper()

	testenv.Eventually(f.tb, 2*testenv.Timeout, func() error {
		ctx, cancel := context.WithTimeout(f.tb.Context(), 5*time.Second)
		defer cancel()

		source, err := f.js.Consumer(ctx, f.stream, f.sourceConfig.Durable)
		if err != nil {
			return err
		}

		// NumPending is not sufficient, because the server updates it asynchronously.
		info := source.CachedInfo()
		if info.Delivered.Stream < f.lastSequence {
			return fmt.Errorf("delivered up to sequence %d of %d", info.Delivered.Stream, f.lastSequence)
		}
		if info.NumPending > 0 || info.NumAckPending > 0 {
			return fmt.Errorf("%d messages undelivered, %d unacknowledged", info.NumPending, info.NumAckPending)
		}
		return nil
	})
}

// expectOnce waits for all acknowledgements and checks that n events took effect exactly once each.
func (f *fixture) expectOnce(n int) {
	f.tb.Helper()
	f.expectAcked()

	want := strconv.Itoa(n)
	f.expectQuery(want, "SELECT count(*) FROM effect")
	f.expectQuery(want, "SELECT count(DISTINCT event_id) FROM effect")
	f.expectQuery(want, "SELECT count(*) FROM inbox")
}

const outOfOrderSQL = `
SELECT format('effect %s: version %s of %s after %s;', n, version, aggregate, previous)
FROM (SELECT *, lag(version) OVER (PARTITION BY aggregate ORDER BY n) AS previous FROM effect) e
WHERE version <> coalesce(previous, 0) + 1
ORDER BY n
LIMIT 5`

// expectOrder checks that the versions of each aggregate took effect consecutively.
func (f *fixture) expectOrder() {
	f.tb.Helper()
	f.expectQuery("", outOfOrderSQL)
}

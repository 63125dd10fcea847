package inbox

import (
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// secondStream returns a fixture with the same database and another stream.
func (f *fixture) secondStream() *fixture {
	other := *f
	other.stream = testenv.UniqueName("S")
	other.createStream()

	return &other
}

func TestRetryStaysWithItsStream(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	inBothModes(t, func(_ *testing.T, orders *fixture) {
		refunds := orders.secondStream()

		for n, f := range []*fixture{orders, refunds} {
			f.publish(n, "a", 1)
			broken := f.run(failOn(n), Config{MaxAttempts: 1})
			f.expectAcked()
			broken.stop()
		}

		const openSQL = "SELECT stream FROM inbox_dead_letter WHERE resolved_at IS NULL"

		// The earlier request is neither taken by this consumer, nor in its way.
		orders.exec(requestRetrySQL)
		refunds.run(writeEffect, Config{}).waitLogged("dead letter handled")
		orders.expectQuery(orders.stream, openSQL)

		orders.run(writeEffect, Config{})
		orders.eventually("", openSQL)
	})
}

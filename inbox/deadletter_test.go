package inbox

import (
	"context"
	"errors"
	"runtime"
	"sync"
	"testing"

	"github.com/jackc/pgx/v5"
)

const (
	// ageRetriesSQL stands in for a long wait.
	ageRetriesSQL = "UPDATE inbox_dead_letter SET retry_started_at = retry_started_at - interval '1 day'"

	effectsSQL = "SELECT aggregate || '/' || version FROM effect ORDER BY n"
)

// newRetryFixture returns an ordered fixture with four dead letters, whose retries are requested: the versions 1
// to 3 of aggregate a0, and then one of aggregate "other".
func newRetryFixture(t *testing.T) *fixture {
	t.Helper()

	f := newOrderedFixture(t)
	failing := f.run(func(context.Context, pgx.Tx, Event) error { return errInjected }, Config{MaxAttempts: 1})

	f.publishVersions(1, 1, 3)
	f.expectAcked()
	f.publish(100, "other", 1)
	f.expectAcked()

	failing.stop()
	f.exec(requestRetrySQL)

	return f
}

// expectOnlyOtherRetried waits for the last dead letter of newRetryFixture, and checks that none came before it.
func (f *fixture) expectOnlyOtherRetried() {
	f.tb.Helper()

	f.eventually("1", "SELECT count(*) FROM effect WHERE aggregate = 'other'")
	f.expectQuery("other/1", effectsSQL)
}

func TestRetriesKeepTheirOrderThroughLongOutages(t *testing.T) {
	t.Parallel()

	f := newRetryFixture(t)
	proxied, proxy := f.proxyDatabase()

	isCut := make(chan struct{})
	cut := sync.OnceFunc(func() {
		proxy.Cut()
		close(isCut)
	})

	proxied.run(func(ctx context.Context, tx pgx.Tx, event Event) error {
		cut()
		return writeEffect(ctx, tx, event)
	}, Config{})

	<-isCut
	f.exec(ageRetriesSQL)

	f.run(writeEffect, Config{})
	f.expectOnlyOtherRetried()

	proxy.Heal()
	f.eventually("other/1 a0/1 a0/2 a0/3", effectsSQL)
}

func TestAbandonedRetryBlocksLaterOnesUntilRequested(t *testing.T) {
	t.Parallel()

	f := newRetryFixture(t)

	// Like a kill, this leaves the outcome of the retry unrecorded.
	exiting := f.run(func(context.Context, pgx.Tx, Event) error {
		runtime.Goexit()

		return nil
	}, Config{})

	if err := exiting.wait(); !errors.Is(err, errGoexit) {
		t.Fatalf("Run returned %v, want %v", err, errGoexit)
	}
	f.exec(ageRetriesSQL)

	successor := f.run(writeEffect, Config{})
	f.expectOnlyOtherRetried()
	successor.waitLogged("ids=[1] blocks_later_retries=true")

	f.exec(requestRetrySQL + " WHERE id = 1")
	f.eventually("other/1 a0/1 a0/2 a0/3", effectsSQL)
}

func TestLockedAggregatePostponesOnlyItsOwnRetries(t *testing.T) {
	t.Parallel()

	const attemptsSQL = "SELECT attempts FROM inbox_dead_letter ORDER BY id"

	f := newRetryFixture(t)

	billing := &store{cfg: &Config{Name: "billing", Ordered: true}}
	key, _ := billing.aggregateLockKey(&Event{AggregateType: "order", AggregateID: "a0"})

	frozen := f.begin()
	_, err := frozen.Exec(f.ctx(), "SELECT pg_advisory_xact_lock_shared($1)", key)
	must(t, err)

	f.run(writeEffect, Config{})
	f.expectOnlyOtherRetried()
	f.expectQuery("1 1 1 2", attemptsSQL)
	f.expectQuery(errInjected.Error(), "SELECT DISTINCT reason FROM inbox_dead_letter")

	must(t, frozen.Rollback(f.ctx()))
	f.eventually("other/1 a0/1 a0/2 a0/3", effectsSQL)
	f.expectQuery("2 2 2 2", attemptsSQL)
}

package inbox

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// publishDuplicates publishes n events that have been handled already, and then event n+1.
func (f *fixture) publishDuplicates(n int) {
	f.tb.Helper()

	const markHandledSQL = `
		INSERT INTO inbox (consumer, event_id)
		SELECT 'billing', '00000000-0000-4000-8000-' || lpad(n::text, 12, '0') FROM generate_series(0, %d) n`

	f.exec(fmt.Sprintf(markHandledSQL, n-1))
	f.publishBacklog(n)
	f.publish(n+1, "new", 1)
}

// countRequests returns a function that counts the requests that have been made to a subject of JetStream since.
func (f *fixture) countRequests(subject string) func() int {
	f.tb.Helper()

	conn := testenv.ConnectNATS(f.tb, f.natsURL)
	requests, err := conn.SubscribeSync(subject)
	must(f.tb, err)
	must(f.tb, conn.Flush())

	return func() int {
		must(f.tb, conn.Flush())

		count, _, err := requests.Pending()
		must(f.tb, err)

		return count
	}
}

func TestTakeoverDoesNotCrawlThroughDuplicates(t *testing.T) {
	t.Parallel()

	const duplicates = 3 * orderedPrefetch

	f := newOrderedFixture(t)
	f.publishDuplicates(duplicates)
	f.ensureSource()

	// Each round of a takeover asks for the number of unacknowledged messages.
	rounds := f.countRequests("$JS.API.CONSUMER.INFO.>")

	f.run(writeEffect, Config{Batch: 50})
	f.eventually("new", "SELECT aggregate FROM effect")

	if n := rounds(); n > duplicates/4 {
		t.Errorf("%d requests for %d duplicates", n, duplicates)
	}
}

// stallRepeatedly stops two processes for 3 seconds out of every 3.5, while events arrive. It returns the
// deliveries per event.
func (f *fixture) stallRepeatedly(stalls int) float64 {
	const (
		aggregates     = 30
		backlog        = 1500
		eventsPerStall = 180
	)

	published := 0
	publish := func(n int) {
		for range n {
			f.publish(published, strconv.Itoa(published%aggregates), published/aggregates+1)
			published++
		}
	}

	f.sourceConfig = sourceConfig("billing", true)
	source := f.ensureSource()
	publish(backlog)

	children := []*testenv.Program{f.startChild(2 * time.Millisecond), f.startChild(2 * time.Millisecond)}
	waitUntil(f.tb, "events are handled", func() bool { return f.query("SELECT count(*) FROM effect") != "0" })

	signalFor := func(signal syscall.Signal, duration time.Duration) {
		for _, child := range children {
			child.Signal(signal)
		}

		<-time.After(duration) // The fault consists of these durations.
	}

	for range stalls {
		publish(eventsPerStall)
		signalFor(syscall.SIGSTOP, 3*time.Second)
		signalFor(syscall.SIGCONT, 500*time.Millisecond)
	}

	f.expectOnce(published)
	f.expectOrder()

	info, err := source.Info(f.ctx())
	must(f.tb, err)

	return float64(info.Delivered.Consumer) / float64(published)
}

func TestShortStallsCauseNoTakeover(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	f := newFixture(t)
	pins := f.countRequests("$JS.EVENT.ADVISORY.CONSUMER.PINNED.>")

	if deliveries := f.stallRepeatedly(3); deliveries >= 2 {
		t.Errorf("%.2f deliveries per event, want fewer than 2", deliveries)
	}
	if n := pins(); n != 1 {
		t.Errorf("a process was pinned %d times, want once", n)
	}
}

func TestTakeoversMakeNoEventACrashSuspect(t *testing.T) {
	t.Parallel()

	f := newOrderedFixture(t)
	f.publish(1, "slow", 1)

	// These takeovers have raised its delivery count.
	for range 2 * maxCrashes {
		must(t, f.fetchElsewhere(1)[0].Nak())
	}

	slow := newGate()
	handler := func(ctx context.Context, tx pgx.Tx, event Event) error {
		if event.AggregateID == "slow" {
			slow.pass()
		}
		return writeEffect(ctx, tx, event)
	}

	f.run(handler, Config{MaxAttempts: 1})
	<-slow.entered

	// In quarantine, the slow event would hold these up.
	f.publishRange(2, 20)
	f.eventually("19", "SELECT count(*) FROM effect")

	slow.open()
	f.expectOnce(20)
	f.eventually("0", "SELECT count(*) FROM inbox_attempt")
}

func TestStuckHandlerStopsRunAndFreesItsEvent(t *testing.T) {
	t.Parallel()

	inBothModes(t, func(t *testing.T, f *fixture) {
		f.publishRange(1, 1)

		stuck := newGate()
		defer stuck.open()

		r := f.run(stuck.passThenWrite, Config{HandlerTimeout: 100 * time.Millisecond, ShutdownTimeout: 100 * time.Millisecond})
		if err := r.wait(); !errors.Is(err, ErrHandlerStuck) {
			t.Fatalf("Run = %v, want ErrHandlerStuck", err)
		}

		// The handler has still not returned.
		f.publishRange(2, 10)
		f.run(writeEffect, Config{})
		f.expectOnce(10)
	})
}

func TestFrozenBatchHoldsUpOnlyItsAggregates(t *testing.T) {
	t.Parallel()

	// Waiting for each of them in turn would outlast the test.
	const locked = 50

	f := newOrderedFixture(t)
	f.publishRange(1, locked)

	frozen := f.begin()
	for n, msg := range f.fetchElsewhere(locked) {
		_, err := Once(f.ctx(), frozen, "billing", eventID(n+1))
		must(t, err)
		must(t, msg.Nak())
	}

	handler := func(ctx context.Context, tx pgx.Tx, event Event) error {
		var lockTimeout string
		if err := tx.QueryRow(ctx, "SHOW lock_timeout").Scan(&lockTimeout); err != nil || lockTimeout != "1min" {
			t.Errorf("the handler has lock_timeout %q (%v), want 1min", lockTimeout, err)
		}
		return writeEffect(ctx, tx, event)
	}

	f.publishRange(locked+1, locked+10)
	f.runOn(f.pool("lock_timeout=1min"), handler, Config{Workers: 1, Batch: locked, MaxAttempts: 1})
	f.eventually("10", "SELECT count(*) FROM effect")

	must(t, frozen.Rollback(t.Context()))
	f.expectOnce(locked + 10)
}

func TestLockedBacklogDoesNotStarveOtherAggregates(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	// One attempt at each of them takes longer than lockedRetryDelay, so some are always due.
	const locked = 150

	f := newOrderedFixture(t)
	f.publishVersions(locked, 1, 1)

	frozen := f.begin()
	for aggregate, msg := range f.fetchElsewhere(locked) {
		_, err := Once(f.ctx(), frozen, "billing", eventID(aggregate*1000+1))
		must(t, err)
		must(t, msg.Nak())
	}

	// More events wait behind the locked ones than the process prefetches.
	f.publishVersions(locked, 2, 3*orderedPrefetch/locked)
	f.publishRange(900001, 900010)

	r := f.run(writeEffect, Config{Workers: 1, Batch: locked})

	// On a busy machine, one attempt at each locked event takes longer than a single wait allows.
	for attempts := 10; attempts <= locked; attempts += 10 {
		waitUntil(t, "locked events are postponed", func() bool { return r.countLogged("msg=postponed") >= attempts })
	}

	f.eventually("10", "SELECT count(*) FROM effect")
}

func TestTakeoverEndsAfterRecreationDuringAnOutage(t *testing.T) {
	t.Parallel()

	// Nothing but the takeover notices that the consumer is a new one.
	f := newOrderedFixture(t)
	f.monitorInterval = time.Hour
	f.sourceConfig.AckWait = time.Hour

	proxied, proxy := f.proxyNATS()
	f.publishVersions(2, 1, 2)
	r := proxied.run(writeEffect, Config{})
	f.expectAcked()

	proxy.Cut()
	r.waitLogged("cannot be fetched")

	testenv.DeleteStream(t, f.js, f.stream)
	f.createStream()
	f.ensureSource()
	f.publishVersions(2, 3, 6)
	proxy.Heal()

	f.expectOnce(12)
	f.expectOrder()
}

func TestRetriesRunAloneAndInOrder(t *testing.T) {
	t.Parallel()

	f := newOrderedFixture(t)
	f.publishVersions(1, 1, 3)

	failing := f.run(func(context.Context, pgx.Tx, Event) error { return errInjected }, Config{MaxAttempts: 1})
	f.expectAcked()
	failing.stop()

	var running atomic.Int32

	first := newGate()
	handler := func(ctx context.Context, tx pgx.Tx, event Event) error {
		if event.AggregateID != "a0" {
			return writeEffect(ctx, tx, event)
		}

		if running.Add(1) > 1 {
			t.Errorf("version %d runs along with another one", event.AggregateVersion)
		}
		defer running.Add(-1)

		if event.AggregateVersion == 1 {
			first.pass()
		}
		return writeEffect(ctx, tx, event)
	}

	// No message is waiting, so neither process is pinned when the retries begin.
	one := f.run(handler, Config{})
	two := f.run(handler, Config{})
	f.exec(requestRetrySQL)
	<-first.entered

	f.publishVersions(1, 4, 5)
	f.publish(100, "other", 1)
	f.eventually("other", "SELECT aggregate FROM effect")

	// By the second attempt at a newer event, the other process has looked for retries too.
	waitUntil(t, "a newer event is postponed twice", func() bool {
		return one.countLogged("postponed")+two.countLogged("postponed") >= 2
	})
	first.open()

	f.eventually("6", "SELECT count(*) FROM effect")
	f.expectQuery("1 2 3", "SELECT version FROM effect WHERE aggregate = 'a0' AND version <= 3 ORDER BY n")
}

func TestLateAcksSpareARecreatedStream(t *testing.T) {
	t.Parallel()

	f := newFixture(t)
	f.sourceConfig.AckWait = time.Hour
	f.publishRange(1, 4)

	first := newGate()
	handler := func(ctx context.Context, tx pgx.Tx, event Event) error {
		if event.ID == eventID(1) {
			first.pass()
		}
		return writeEffect(ctx, tx, event)
	}

	// The consumer is not inspected in between, so Run does not notice that it is gone.
	f.monitorInterval = time.Hour
	r := f.run(handler, Config{Workers: 1})
	<-first.entered
	waitUntil(t, "all messages are held", func() bool { return r.queue.size() == 4 })
	heldSince := time.Now()

	testenv.DeleteStream(t, f.js, f.stream)
	f.createStream()
	f.publishRange(11, 14)
	others := f.fetchElsewhere(4)

	waitUntil(t, "the acks would be late", func() bool { return time.Since(heldSince) > sourceTrustPeriod })
	first.open()
	waitUntil(t, "the former messages are accounted for", func() bool { return r.queue.size() == 0 })

	// Only a message that has not been acknowledged is redelivered.
	for _, msg := range others {
		must(t, msg.Nak())
	}
	f.eventually("8", "SELECT count(*) FROM effect")
	f.expectAcked()
}

func TestBlockedAggregateFillsMaxAckPending(t *testing.T) {
	t.Parallel()

	f := newOrderedFixture(t)
	f.sourceConfig.MaxAckPending = 10
	f.publishVersions(1, 1, 10)
	f.publish(100, "other", 1)

	r := f.run(failOn(1), Config{MinBackoff: time.Hour, MaxBackoff: time.Hour})
	r.waitLogged("max_ack_pending is reached")
	f.expectQuery("0", "SELECT count(*) FROM effect")
}

func TestStallIsReportedWithItsReason(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	// Each case keeps event 1 from being handled until end is called.
	tests := map[stallReason]func(f *fixture) (handler Handler, end func()){
		stallHandler: func(*fixture) (Handler, func()) {
			gate := newGate()
			return gate.passThenWrite, gate.open
		},
		stallBackoff: func(*fixture) (Handler, func()) {
			var isFixed atomic.Bool

			return func(ctx context.Context, tx pgx.Tx, event Event) error {
				if !isFixed.Load() {
					return errInjected
				}
				return writeEffect(ctx, tx, event)
			}, func() { isFixed.Store(true) }
		},
		stallLocked: func(f *fixture) (Handler, func()) {
			frozen := f.claimElsewhere(1)
			return writeEffect, func() { must(f.tb, frozen.Rollback(f.ctx())) }
		},
		stallTakeover: func(f *fixture) (Handler, func()) {
			f.sourceConfig.AckWait = time.Hour
			abandoned := f.fetchElsewhere(1)[0]
			f.publishRange(2, 2)

			return writeEffect, func() { must(f.tb, abandoned.Nak()) }
		},
	}

	for reason, stall := range tests {
		t.Run(string(reason), func(t *testing.T) {
			t.Parallel()

			f := newOrderedFixture(t)
			f.stallCheckInterval = 100 * time.Millisecond
			f.publishRange(1, 1)
			handler, end := stall(f)

			r := f.runOn(f.pool("lock_timeout=10ms"), handler, Config{MaxAttempts: 1000})

			r.waitLogged(stallCauses[reason])
			waitUntil(t, "the statistics have the reason", func() bool { return r.Stats().Stalled[string(reason)] })

			end()
			r.waitLogged("no longer stalled")
			if r.Stats().Stalled[string(reason)] {
				t.Error("the statistics still report the stall")
			}
		})
	}
}

func TestAddedSubjectDoesNotStopTheNextStart(t *testing.T) {
	t.Parallel()

	f := newFixture(t)
	f.sourceConfig.FilterSubjects = []string{f.stream + ".former.>", f.stream + ".order.>"}
	f.publishRange(1, 3)

	f.run(writeEffect, Config{Subjects: []string{f.stream + ".former.>"}})
	f.expectOnce(3)
}

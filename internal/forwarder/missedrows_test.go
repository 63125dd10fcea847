package forwarder

import (
	"context"
	"log/slog"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pglogrepl"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/forwarder/reporting"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
)

var errNoFreeSlot = fault.NewOperator(fault.CodeServerSlots, "no replication slot is free", "raise max_replication_slots", nil)

// simSearch is what the model knows about the search for recent rows in the latest session of a process.
type simSearch struct {
	interruption ledger.Interruption
	resumedAt    time.Time
	hasNoSlot    bool
}

// mayGiveUp reports whether the guarantees let the leader publish newer events although the search has not ended.
func (s simSearch) mayGiveUp() bool {
	return s.interruption == ledger.Suspected && (s.hasNoSlot || time.Since(s.resumedAt) >= 5*time.Second)
}

// recoverRecent is occasionally slow, finds no free slot, or loses its connection.
func (t simTables) recoverRecent(ctx context.Context, supersededLSN pglogrepl.LSN) (recovered int64, err error) {
	w := t.world

	err = t.process.postgresRequest(ctx, func() error {
		duration := t.postgres.searchDuration

		switch {
		case t.postgres.hasNoFreeSlot || w.failsOneIn(8):
			t.process.search.hasNoSlot = true

			return errNoFreeSlot
		case w.failsOneIn(8):
			return errConnectionLost
		case w.failsOneIn(6):
			duration = time.Duration(w.rng.IntN(10_000)) * time.Millisecond
		}

		for end := time.Now().Add(duration); time.Now().Before(end) && ctx.Err() == nil; {
			w.wait(100 * time.Millisecond)
		}

		if err := ctx.Err(); err != nil {
			return err
		}

		recovered = w.recoverGapBefore(max(t.postgres.confirmedLSN, supersededLSN))

		return nil
	})

	return recovered, err
}

// searchObserver finds the log record with which a leader gives up its search. The rows that are in a gap then
// lose their turns, provided that the leader was allowed to give up.
type searchObserver struct {
	slog.Handler
	process *process
}

func (o searchObserver) Enabled(ctx context.Context, level slog.Level) bool {
	return level >= slog.LevelWarn || o.Handler.Enabled(ctx, level)
}

func (o searchObserver) Handle(ctx context.Context, record slog.Record) error {
	if w := o.process.world; record.Message == searchGivenUpMessage {
		w.mu.Lock()
		defer w.mu.Unlock()

		if o.process.search.mayGiveUp() {
			for name := range w.inGap {
				w.loseTurn(name, searchGivenUp)
			}
		}
	}

	return o.Handler.Handle(ctx, record)
}

func (o searchObserver) WithAttrs(attrs []slog.Attr) slog.Handler {
	return searchObserver{Handler: o.Handler.WithAttrs(attrs), process: o.process}
}

const searchGivenUpMessage = "gave up the search for recently missed rows"

// loseTurn lets a row follow newer events, for the first reason that has applied to it.
func (w *world) loseTurn(row string, reason *exemption) {
	if w.lostTurns[row] == nil {
		w.lostTurns[row] = reason
	}
}

// missUnnoticed commits a row that the slot misses without a trace. The row is a gap, which waits for the
// recover command.
func (w *world) missUnnoticed(row string) {
	db := w.postgres

	db.commit(row)
	db.recreateSlot()
	db.ledger().recordedLSN = db.confirmedLSN

	w.loseTurn(row, reportedGap)
}

// checkMissedRowsFirst is called when the stream stores the event of a row. Each older row that the slot has missed must
// be there already. One that cannot be published is subject to checkAggregateOrder instead.
func (w *world) checkMissedRowsFirst(row string) {
	if len(w.wasMissed) == 0 || w.lostInFailover[row] {
		return
	}

	db := w.postgres

	for e := range db.events {
		if e.name == row {
			return
		}

		if !w.wasMissed[e.name] || w.stream.has(delivery{row: e.name}) || w.stream.has(delivery{row: e.name, isCopy: true}) {
			continue
		}

		if !w.wasSetAside[e.name] && !w.allows(w.reasonToWait(e)) {
			w.violate(missedRowsFirst, "row %s has overtaken row %s", row, e.name)

			return
		}
	}
}

// reasonToWait returns the exemption by which newer events may precede that of a row, or nil.
func (w *world) reasonToWait(e simEvent) *exemption {
	switch {
	case w.wasDiscarded[e.name]:
		return discardedEvent
	case w.wasDeleted[e.name]:
		return deletedRow
	default:
		return w.lostTurns[e.name]
	}
}

func TestSimulatorFindsAnOvertakenMissedRow(t *testing.T) {
	violations, log := simulate(t, 1, func(w *world) {
		w.withoutCertainty = true

		former := w.startProcess()
		w.wait(time.Second)
		w.missBetweenLeaders(former, ledger.Certain)

		w.postgres.hasNoFreeSlot = true
		w.startProcess()
		w.wait(time.Minute)
	})

	for _, broken := range []invariant{missedRowsFirst, aggregateOrder} {
		if !slices.ContainsFunc(violations, func(v violation) bool { return v.invariant == broken }) {
			t.Errorf("%q holds although the leader has given up its search:\n%s", broken, log)
		}
	}
}

// missBetweenLeaders ends the leader, lets the slot miss a row, and commits a newer one of the same aggregate.
func (w *world) missBetweenLeaders(leader *process, interruption ledger.Interruption) {
	if interruption == ledger.Certain {
		leader.stop()
	} else {
		leader.kill()
	}

	w.wait(10 * time.Second)

	w.commitTo("1", "missed")
	w.postgres.recreateSlot()
	w.commitTo("1", "newer")
}

func TestCertainInterruptionOutlastsASlowSearch(t *testing.T) {
	runScenario(t, func(w *world, former *process) {
		w.missBetweenLeaders(former, ledger.Certain)
		w.postgres.searchDuration = time.Hour

		leader := w.startProcess()
		w.wait(59 * time.Minute)

		if status := leader.forwarder.Status(); !status.IsSearching || status.Published > 0 {
			w.t.Errorf("searching: %t, with %d events published; want a search and no event", status.IsSearching, status.Published)
		}

		w.wait(2 * time.Minute)
		w.checkConvergence()

		if leader.forwarder.Status().IsSearching {
			w.t.Error("the search is still reported")
		}
	})
}

func TestCertainInterruptionWaitsForAFreeSlot(t *testing.T) {
	runScenario(t, func(w *world, former *process) {
		w.missBetweenLeaders(former, ledger.Certain)
		w.postgres.hasNoFreeSlot = true

		// A process that has never been ready would normally exit.
		leader := w.startUnsupervisedProcess()
		w.wait(time.Second)

		for range 600 {
			if status := leader.forwarder.Status(); status.State != reporting.Failed || status.Fault.Code != fault.CodeServerSlots {
				w.t.Fatalf("the state is %s, because of %v", status.State, status.Fault)
			}

			w.wait(100 * time.Millisecond)
		}

		w.postgres.hasNoFreeSlot = false
		w.wait(time.Minute)
		w.checkConvergence()
	})
}

func TestSuspectedInterruptionDelaysNoTakeover(t *testing.T) {
	for name, hinder := range map[string]func(*simPostgres){
		"slow search":  func(db *simPostgres) { db.searchDuration = time.Hour },
		"no free slot": func(db *simPostgres) { db.hasNoFreeSlot = true },
	} {
		t.Run(name, func(t *testing.T) {
			log := runScenario(t, func(w *world, former *process) {
				w.missBetweenLeaders(former, ledger.Suspected)
				hinder(w.postgres)

				w.startProcess()
				w.wait(6 * time.Second)

				if !w.stream.has(delivery{row: "newer"}) {
					w.t.Error("the newer event is still waiting")
				}

				w.wait(time.Minute)
				w.checkConvergence()
			})

			for _, line := range []string{searchGivenUpMessage, "possibly after newer events"} {
				if !strings.Contains(log, line) {
					t.Errorf("the log does not say %q:\n%s", line, log)
				}
			}
		})
	}
}

// The leader omits the events that precede the recorded position of the slot, so the search must not count on them.
func TestStaleSlotHidesNoMissedRow(t *testing.T) {
	runScenario(t, func(w *world, former *process) {
		w.missBetweenLeaders(former, ledger.Certain)

		// A leader records the new position, but cannot search before the failover.
		w.postgres.hasNoFreeSlot = true
		w.startProcess()
		w.wait(10 * time.Second)

		w.postgres.promoteWithStaleSlot()
		w.postgres.hasNoFreeSlot = false

		w.wait(time.Minute)
		w.checkConvergence()
	})
}

// A recovery that was scheduled where the stale slot begins would precede the dead letter, and so escape its hold.
func TestStaleSlotLetsNoRecoveryPassAHold(t *testing.T) {
	runScenario(t, func(w *world, former *process) {
		db := w.postgres
		staleLSN := db.confirmedLSN

		w.commitTo("1", poisonSuffix)
		w.wait(10 * time.Second)
		db.physicalSlotLSN = db.endLSN
		w.wait(10 * time.Second)

		w.missBetweenLeaders(former, ledger.Certain)

		db.hasNoFreeSlot = true
		w.startProcess()
		w.wait(10 * time.Second)

		db.staleLSN = staleLSN
		db.promoteWithStaleSlot()
		db.hasNoFreeSlot = false
		w.wait(time.Minute)

		w.resolveAll()
		w.wait(time.Minute)
		w.checkConvergence()
	})
}

// An audit takes the events of the stale slot for pending ones, although the next leader omits them.
func TestAuditOfAStaleSlotEndsNoInterruption(t *testing.T) {
	runScenario(t, func(w *world, former *process) {
		db := w.postgres
		w.missBetweenLeaders(former, ledger.Certain)

		db.hasNoFreeSlot = true
		leader := w.startProcess()
		w.wait(10 * time.Second)
		leader.kill()

		db.promoteWithStaleSlot()
		db.hasNoFreeSlot = false

		// This is the audit of a session that has not noticed the failover yet.
		w.audit()

		w.startProcess()
		w.wait(time.Minute)
		w.checkConvergence()
	})
}

// Rows have been queued as missed, and the slot then returns to a position before their commits.
func TestReturningSlotRepeatsNoRecoveredRow(t *testing.T) {
	for name, startAndMoveBack := range map[string]func(*world){
		"failover before any leader has seen the slot": func(w *world) {
			w.postgres.promoteWithStaleSlot()
			w.startProcess()
		},
		"restart while the recovery waits for the standby server": func(w *world) {
			w.postgres.addSynchronousStandby(0).stoppedUntil = time.Now().Add(20 * time.Second)
			w.startProcess()
			w.wait(10 * time.Second)
			w.postgres.restart()
		},
	} {
		t.Run(name, func(t *testing.T) {
			runScenario(t, func(w *world, former *process) {
				w.useUUIDs()
				former.stop()
				w.wait(10 * time.Second)

				w.commitTo("1", "first")
				w.commitTo("1", poisonSuffix)
				w.commitTo("1", "held")
				w.postgres.advanceSlot()

				if rows := w.recoverGap(); rows != 3 {
					w.t.Errorf("the gap has %d rows, want 3", rows)
				}

				startAndMoveBack(w)
				w.wait(time.Minute)

				w.resolveAll()
				w.wait(time.Minute)
				w.checkConvergence()
			})
		})
	}
}

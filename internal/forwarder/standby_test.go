package forwarder

import (
	"context"
	"maps"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pglogrepl"

	"github.com/outbox-cdc/outbox-cdc/internal/store/slot"
	"github.com/outbox-cdc/outbox-cdc/replication"
)

// simStandby is a synchronous standby server that lags behind the primary.
type simStandby struct {
	postgres *simPostgres

	// lag is how long a commit takes to get here. Until stoppedUntil, none does.
	lag          time.Duration
	stoppedUntil time.Time

	// commitEndLSN is the end of the last commit that has arrived in full.
	commitEndLSN pglogrepl.LSN
}

// addSynchronousStandby sets synchronous_standby_names. The server begins with all WAL so far.
func (db *simPostgres) addSynchronousStandby(lag time.Duration) *simStandby {
	db.standby = &simStandby{postgres: db, lag: lag, commitEndLSN: db.endLSN}

	return db.standby
}

// flushLSN receives the commits that are due, and returns what the server reports to the primary. WAL
// is sent in pages, so that may be the middle of the next commit record.
func (s *simStandby) flushLSN() pglogrepl.LSN {
	const pageBytes = 1024

	for _, tx := range s.postgres.wal {
		if tx.endLSN <= s.commitEndLSN {
			continue
		}

		if time.Now().Before(s.stoppedUntil) || time.Since(tx.commitTime) < s.lag {
			lastPageLSN := (tx.endLSN - 1) / pageBytes * pageBytes

			return max(s.commitEndLSN, lastPageLSN)
		}

		s.commitEndLSN = tx.endLSN
	}

	return s.commitEndLSN
}

func (p *process) readStandbys(ctx context.Context, server replication.Server) (standbys slot.Standbys, err error) {
	err = p.postgresRequest(ctx, func() error {
		db := p.world.postgres
		if server.Timeline != db.timeline || p.world.failsOneIn(200) {
			return errConnectionLost
		}

		standbys = slot.Standbys{IsVisible: true, FlushedLSN: db.endLSN, ReplicatedLSN: db.endLSN, StreamedLSN: db.physicalSlotLSN}

		if db.standby != nil && !p.world.withoutStandbyReports {
			standbys.Names = "*"
			standbys.ReplicatedLSN = db.standby.flushLSN()
		}

		return nil
	})

	return standbys, err
}

func (*process) isShuttingDown(context.Context, replication.Server) bool {
	return false
}

// checkPublishOnlyReplicated is called with each batch that a forwarder sends.
func (w *world) checkPublishOnlyReplicated(batch []simMessage) {
	standby := w.postgres.standby
	if standby == nil {
		return
	}

	standby.flushLSN()

	isAtRisk := maps.Clone(w.lostInFailover)
	for e := range w.postgres.events {
		if e.position.CommitLSN >= standby.commitEndLSN {
			isAtRisk[e.name] = true
		}
	}

	for _, m := range batch {
		if row := deliveryOf(m.MessageInfo).row; isAtRisk[row] {
			w.violate(publishOnlyReplicated, "row %s is published, but the standby server ends at %s", row, standby.commitEndLSN)
		}
	}
}

// checkConfirmOnlyReplicated is called with each flush position, which would release the commits up to it.
func (w *world) checkConfirmOnlyReplicated(lsn pglogrepl.LSN) {
	if standby := w.postgres.standby; standby != nil && lsn > standby.flushLSN() {
		w.violate(confirmOnlyReplicated, "confirmed %s, but the standby server ends at %s", lsn, standby.flushLSN())
	}
}

func TestSimulatorFindsWhatPrecedesTheStandby(t *testing.T) {
	for _, broken := range []invariant{publishOnlyReplicated, confirmOnlyReplicated} {
		expectViolation(t, broken, func(w *world) { w.withoutStandbyReports = true })
	}
}

func TestWaitForStandbyIsLoggedTwice(t *testing.T) {
	log := runScenario(t, func(w *world, p *process) {
		w.startProcess()

		// The setting has to be noticed within 2 seconds.
		w.postgres.addSynchronousStandby(0).stoppedUntil = time.Now().Add(10 * time.Minute)
		w.wait(2 * time.Second)

		w.postgres.commit("e")
		w.wait(StandbyPatience - time.Second)

		if !p.forwarder.Status().WaitingForStandbySince.IsZero() {
			w.t.Error("the wait is reported too early")
		}

		w.wait(2 * time.Second)

		if p.forwarder.Status().WaitingForStandbySince.IsZero() {
			w.t.Error("the wait is not reported")
		}

		w.wait(11 * time.Minute)
		w.checkConvergence()

		if n := w.postgres.slotAcquisitions; n != 1 {
			w.t.Errorf("the slot was acquired %d times, want 1", n)
		}
	})

	for _, line := range []string{`msg="waiting for a synchronous standby"`, `msg="the wait for a synchronous standby is over"`} {
		if n := strings.Count(log, line); n != 1 {
			t.Errorf("%d lines have %s, want 1", n, line)
		}
	}
}

func TestSlotAdvancesBehindALaggingStandby(t *testing.T) {
	runScenario(t, func(w *world, _ *process) {
		db := w.postgres
		db.addSynchronousStandby(3 * time.Second)

		for range 100 {
			db.commit()
			w.wait(300 * time.Millisecond)
		}

		if halfway := db.wal[len(db.wal)/2].endLSN; db.confirmedLSN < halfway {
			w.t.Errorf("confirmed %s, want at least %s", db.confirmedLSN, halfway)
		}
	})
}

// The slot cannot send a recovered event again. If the stream had newer events when a failover lost the hold, the next
// leader would hold the newer event of the aggregate first.
func TestHoldOfARecoveredEventIsReplicatedFirst(t *testing.T) {
	runScenario(t, func(w *world, _ *process) {
		db := w.postgres
		w.useUUIDs()

		w.commitTo("1", poisonSuffix)
		w.wait(time.Minute)

		standby := db.addSynchronousStandby(time.Second)

		w.commitTo("1", "recovered")
		db.replaceSlot()
		w.commitTo("1", "newer")
		w.commitTo("2", "other")

		w.waitUntil(func() bool { return w.stream.has(delivery{row: "other"}) })
		db.promoteAt(standby.commitEndLSN)
		w.wait(time.Minute)

		w.resolveAll()
		w.wait(time.Minute)
		w.checkConvergence()
	})
}

package forwarder

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"time"

	"github.com/jackc/pglogrepl"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
)

// replicationGate delays an event until PostgreSQL's synchronous standby servers have its
// transaction. The slot sends a commit as soon as the primary has flushed it. If the event were
// published at once, a failover could destroy the transaction after consumers had seen it.
//
// The publisher calls admitted to learn which of its waiting events may go. While there are none, it
// calls [publisher.waitForStandbys]. Only the publisher's goroutine uses the gate.
type replicationGate struct {
	standbys *standbyWatcher
	board    *statusBoard
	hints    *hinter
	log      *slog.Logger

	// lastWaitAt is when an event last began to wait at the head of the window.
	lastWaitAt time.Time

	// reportedSince is the start of a wait that has been reported and is not over, or zero.
	reportedSince time.Time
}

const (
	// StandbyPatience is how long an event waits for a standby server before that is reported.
	StandbyPatience = 5 * time.Second

	// minWaitSpacing is the least time from the start of one wait to the next. Under load, it makes one
	// query of the standby servers serve many commits.
	minWaitSpacing = 2 * time.Millisecond

	// The pause between the reads of one wait is a fraction of its length so far, within these limits.
	standbyPauseDivisor = 8
	minStandbyPause     = 200 * time.Microsecond
	maxStandbyPause     = 200 * time.Millisecond
)

// errStandbysUnknown ends the session. A server that shuts down answers no query, and waits for the replication
// connection, so the events have to be left to the next primary.
var errStandbysUnknown = errors.New("cannot tell whether the next event is replicated")

// standbyWait is shared by the entries that began to wait together.
type standbyWait struct {
	since time.Time

	// flushedLSN is where the primary's WAL ended then, which is after their commits.
	flushedLSN pglogrepl.LSN
}

// admitted returns the leading entries that may be published, as of the latest reading.
func (g *replicationGate) admitted(entries []*entry) []*entry {
	standbys := g.standbys.latest.Load()
	if !g.standbys.waits || !standbys.Names.IsSet() {
		return entries
	}

	for i, e := range entries {
		if !e.isOmitted() && !e.isReplicated(standbys) {
			return entries[:i]
		}
	}

	return entries
}

func (e *entry) isReplicated(standbys *standbyReading) bool {
	if e.wait != nil && e.wait.flushedLSN <= standbys.ReplicatedLSN {
		return true
	}

	// An owed event is published from the table, as by a replay, so its position need not be the LSN of
	// its commit. Nor does the visibility of its row prove replication: a commit also becomes visible
	// if its wait for the standby servers is canceled. Only the check above can admit such an event.
	return !e.owed && standbys.HaveRecordAt(e.event.Position.CommitLSN)
}

// waitForStandbys takes one step of the wait for the head of the window to be replicated.
func (p *publisher) waitForStandbys(ctx context.Context) error {
	p.gate.reportWaiting(p.window.head())

	if time.Now().After(p.view.end.nextCheckAt) {
		return p.refreshWhileIdle(ctx)
	}

	p.gate.pause(ctx, p.window.head())
	p.window.fill()

	return p.gate.refresh(ctx, p.window.entries)
}

// pause blocks until the next read is due for an entry that is not admitted.
func (g *replicationGate) pause(ctx context.Context, head *entry) {
	if head.wait != nil {
		fraction := time.Since(head.wait.since) / standbyPauseDivisor
		sleep(ctx, min(max(fraction, minStandbyPause), maxStandbyPause))

		return
	}

	sleep(ctx, minWaitSpacing-time.Since(g.lastWaitAt))
	g.lastWaitAt = time.Now()
}

// refresh queries the progress of the standby servers, and starts the wait of each entry that has
// none.
func (g *replicationGate) refresh(ctx context.Context, entries []*entry) error {
	ctx, cancel := context.WithTimeout(ctx, connectTimeout)
	defer cancel()

	standbys, err := g.standbys.refresh(ctx)
	if err != nil {
		return fmt.Errorf("%w: %w", errStandbysUnknown, err)
	}

	wait := &standbyWait{since: time.Now(), flushedLSN: standbys.FlushedLSN}
	for _, e := range entries {
		if e.wait == nil {
			e.wait = wait
		}
	}

	return nil
}

// reportWaiting reports the wait of an entry that is not admitted, once it has lasted for StandbyPatience.
func (g *replicationGate) reportWaiting(head *entry) {
	if !head.hasWaitedTooLong() || !g.reportedSince.IsZero() {
		return
	}

	g.reportedSince = head.wait.since
	g.board.setWaitingForStandby(g.reportedSince)

	g.log.Warn("waiting for a synchronous standby",
		"synchronous_standby_names", string(g.standbys.latest.Load().Names),
		"effect", "events wait in PostgreSQL until a failover would keep them",
		"hint", g.hints.command("status"),
		"code", fault.CodeWaitingForStandby)
}

// reportAdmitted ends a reported wait once nothing is left behind the gate, or the first admitted event
// has got through in time. A server that always lags by a minute thus causes one wait, and not one per event.
func (g *replicationGate) reportAdmitted(admitted, all []*entry) {
	if len(admitted) == len(all) || !admitted[0].hasWaitedTooLong() {
		g.endWait("delivery resumes")
	}
}

func (e *entry) hasWaitedTooLong() bool {
	return e.wait != nil && time.Since(e.wait.since) >= StandbyPatience
}

// endWait logs the end of the wait that has been reported, if any.
func (g *replicationGate) endWait(effect string) {
	if g.reportedSince.IsZero() {
		return
	}

	g.log.Info("the wait for a synchronous standby is over", "effect", effect, "waited", formatDuration(time.Since(g.reportedSince)))

	g.reportedSince = time.Time{}
	g.board.setWaitingForStandby(time.Time{})
}

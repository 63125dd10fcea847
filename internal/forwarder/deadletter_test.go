package forwarder

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/jackc/pglogrepl"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/store/deadletter"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/store/republish"
	"github.com/outbox-cdc/outbox-cdc/internal/store/statedb"
)

// simDeadLetter is a row of outbox_dead_letter. The LSNs are the ends of the commits that have stored, queued and
// resolved it, or zero, so that a failover can undo them.
type simDeadLetter struct {
	number   int64
	turn     int64
	position decode.Position
	row      simEvent
	key      deadletter.Key
	isHeld   bool

	storedLSN   pglogrepl.LSN
	queuedLSN   pglogrepl.LSN
	resolvedLSN pglogrepl.LSN
}

// openDeadLetters returns the open rows in the order of their turns.
func (db *simPostgres) openDeadLetters() []*simDeadLetter {
	open := slices.DeleteFunc(slices.Clone(db.deadLetters), func(d *simDeadLetter) bool { return d.resolvedLSN != 0 })
	slices.SortStableFunc(open, func(a, b *simDeadLetter) int { return cmp.Compare(a.turn, b.turn) })

	return open
}

func (db *simPostgres) deadLetterAt(position decode.Position) *simDeadLetter {
	for _, d := range db.deadLetters {
		if d.position == position {
			return d
		}
	}

	return nil
}

func (db *simPostgres) deadLetterNumbered(number int64) *simDeadLetter {
	for _, d := range db.deadLetters {
		if d.number == number {
			return d
		}
	}

	return nil
}

func (db *simPostgres) hasOpenDeadLetter(e simEvent) bool {
	return slices.ContainsFunc(db.deadLetters, func(d *simDeadLetter) bool { return d.row.name == e.name && d.resolvedLSN == 0 })
}

// discardLostDeadLetters undoes the changes that were committed after the end of the WAL. It returns the rows that
// are gone.
func (db *simPostgres) discardLostDeadLetters() (lost []*simDeadLetter) {
	// The rows are in the order of their commits.
	if i := slices.IndexFunc(db.deadLetters, func(d *simDeadLetter) bool { return d.storedLSN > db.endLSN }); i >= 0 {
		lost = slices.Clone(db.deadLetters[i:])
		db.deadLetters = db.deadLetters[:i]
	}

	for _, d := range db.deadLetters {
		if d.queuedLSN > db.endLSN {
			d.queuedLSN = 0
		}
		if d.resolvedLSN > db.endLSN {
			d.resolvedLSN = 0
		}
	}

	return lost
}

// resolveDeadLetters resolves the rows of the released ones among some events, as part of the last commit.
func (db *simPostgres) resolveDeadLetters(events []ledger.Event) {
	for _, event := range events {
		if republish.Reason(event.Republished) != republish.ReasonRetry {
			continue
		}

		for _, d := range db.openDeadLetters() {
			if d.number == event.DeadLetter || event.DeadLetter == 0 && d.row.id == event.ID {
				d.resolvedLSN = db.endLSN

				break
			}
		}
	}
}

func (t simTables) loadDeadLetters(
	_ context.Context, _ string, from pglogrepl.LSN,
) (positions map[decode.Position]bool, storedLSN pglogrepl.LSN, err error) {
	positions = map[decode.Position]bool{}

	err = t.process.request(func() error {
		for _, d := range t.postgres.deadLetters {
			if d.position.CommitLSN >= from {
				positions[d.position] = true
			}
		}
		storedLSN = t.postgres.endLSN

		return nil
	})

	return positions, storedLSN, err
}

func (t simTables) storeDeadLetters(ctx context.Context, batch deadletter.Batch) (storedLSN pglogrepl.LSN, err error) {
	db := t.postgres

	err = t.process.postgresRequest(ctx, func() error {
		if db.deadLetterDelay > 0 {
			t.world.wait(db.deadLetterDelay)
		}

		if !db.isHeldBy(batch.WalsenderPID) || t.world.failsOneIn(10) {
			return errConnectionLost
		}

		db.commit()
		storedLSN = db.endLSN

		for _, e := range batch.Entries {
			if db.deadLetterAt(e.Event.Position) == nil {
				db.insertDeadLetter(e)
			}
		}

		if t.world.failsOneIn(10) || db.losesNextDeadLetterResponse {
			db.losesNextDeadLetterResponse = false

			return errConnectionLost
		}

		return nil
	})

	return storedLSN, err
}

func (db *simPostgres) insertDeadLetter(e deadletter.Entry) {
	db.deadLetterSequence++

	d := &simDeadLetter{
		number:   db.deadLetterSequence,
		turn:     db.deadLetterSequence,
		position: e.Event.Position,
		row: simEvent{
			name:        string(e.Event.Value(decode.FieldEventType)),
			id:          string(e.Event.Value(decode.FieldEventID)),
			aggregateID: string(e.Event.Value(decode.FieldAggregateID)),
		},
		key:       deadletter.KeyOf(e.Event),
		isHeld:    e.ReasonCode == deadletter.ReasonHeld,
		storedLSN: db.endLSN,
	}

	if e.IsQueued {
		d.queuedLSN = db.endLSN
	}

	if retried := db.deadLetterNumbered(e.Retried); retried != nil {
		d.turn = retried.turn
		retried.resolvedLSN = cmp.Or(retried.resolvedLSN, db.endLSN)
	}

	db.world.wasSetAside[d.row.name] = true

	// An event that a rollback has taken from the stream, and that cannot be published again, takes its turn
	// behind the rows that are open already.
	followsDeadLetter := slices.ContainsFunc(db.deadLetters, func(other *simDeadLetter) bool {
		return other.key == d.key && other.position.Compare(d.position) < 0 && (other.resolvedLSN == 0 || db.world.wasDiscarded[other.row.name])
	})
	if db.world.wasPublished[d.row.name] && (!d.isHeld || followsDeadLetter) {
		db.world.loseTurn(d.row.name, blockedRefill)
	}

	db.deadLetters = append(db.deadLetters, d)
	db.world.log.Debug("dead letter stored", "row", d.row.name, "position", d.position, "end_lsn", db.endLSN)
}

func (t simTables) readHolds(ctx context.Context, _ string, released []int64) (holds []deadletter.Hold, err error) {
	err = t.process.postgresRequest(ctx, func() error {
		byKey := map[deadletter.Key][]*simDeadLetter{}
		for _, d := range t.postgres.openDeadLetters() {
			if d.key != 0 && !t.world.withoutStoredHolds {
				byKey[d.key] = append(byKey[d.key], d)
			}
		}

		isReleased := func(d *simDeadLetter) bool { return slices.Contains(released, d.number) }

		for key, rows := range byKey {
			precedesReleased := slices.IndexFunc(rows, isReleased) > 0

			if rows = slices.DeleteFunc(rows, isReleased); len(rows) > 0 {
				oldest := slices.MinFunc(rows, func(a, b *simDeadLetter) int { return cmp.Compare(a.number, b.number) })
				holds = append(holds, deadletter.Hold{Key: key, Since: oldest.position, PrecedesReleased: precedesReleased})
			}
		}

		return nil
	})

	return holds, err
}

// discardDeleted has nothing to do. To the leader, its effect is that of an operator's discard.
func (simTables) discardDeleted(context.Context) (int, error) {
	return 0, nil
}

func (t simTables) readCopies(ctx context.Context, numbers []int64) ([]*decode.Event, error) {
	decoder, err := decode.NewRowDecoder(simConfig.Table, simConfig.Columns, t.postgres.columns())
	if err != nil {
		return nil, err
	}

	copies := make([]*decode.Event, len(numbers))

	err = t.process.postgresRequest(ctx, func() error {
		if t.world.failsOneIn(10) {
			copies = copies[:1]
		}

		for i := range copies {
			if d := t.postgres.deadLetterNumbered(numbers[i]); d != nil {
				copies[i] = decoder.Decode(d.row.values())
			}
		}

		return nil
	})

	return copies, err
}

func (r *simReceipt) isRelease() bool {
	return r.request.Reason == republish.ReasonRelease
}

func (db *simPostgres) requestRelease(l *simLedger) {
	l.insert(simReceipt{state: ledger.Queued, request: republish.Request{Reason: republish.ReasonRelease, NotBefore: db.endLSN + 1}})
}

func (t simTables) RequestRelease(ctx context.Context) error {
	return t.writeLedger(ctx, func(l *simLedger) error {
		t.postgres.requestRelease(l)
		return nil
	})
}

func (t simTables) EnsureRelease(ctx context.Context) (hasOpen bool, err error) {
	var isRequested bool

	err = t.readLedger(ctx, func(l *simLedger) {
		hasOpen = len(t.postgres.openDeadLetters()) > 0
		isRequested = slices.ContainsFunc(l.inState(ledger.Queued), (*simReceipt).isRelease)
	})
	if err != nil || !hasOpen || isRequested {
		return hasOpen, err
	}

	return true, t.RequestRelease(ctx)
}

// scheduleRelease occasionally schedules only the first rows, as it would if there were too many.
func (t simTables) scheduleRelease(
	ctx context.Context, session statedb.Session, requests []*simReceipt, first decode.Position,
) (last decode.Position, err error) {
	db := t.postgres

	err = t.writeLedger(ctx, func(l *simLedger) error {
		if !db.isHeldBy(session.WalsenderPID) || session.Timeline != db.timeline {
			return statedb.ErrConflict
		}

		for _, request := range requests {
			l.receipts = slices.DeleteFunc(l.receipts, func(r simReceipt) bool { return r.id == request.id })
		}

		scheduled := simReceipt{state: ledger.Queued, request: republish.Request{Reason: republish.ReasonRetry}}
		next := first

		for _, d := range db.releasable() {
			event := ledger.Event{ID: d.row.id, Position: next, Republished: string(republish.ReasonRetry), DeadLetter: d.number}
			scheduled.Events = append(scheduled.Events, event)

			last = next
			next.Ordinal++

			if t.world.failsOneIn(30) {
				break
			}
		}

		if len(scheduled.Events) > 0 {
			scheduled.Mark.Position = last
			l.insert(scheduled)
			db.requestRelease(l)

			t.world.log.Debug("released", "first", first, "events", len(scheduled.Events), "end_lsn", db.endLSN)
		}

		return nil
	})

	return last, err
}

func (db *simPostgres) releasable() (rows []*simDeadLetter) {
	isBlocked := map[deadletter.Key]bool{}

	for _, d := range db.openDeadLetters() {
		switch {
		case d.queuedLSN == 0:
			isBlocked[d.key] = d.key != 0
		case !isBlocked[d.key]:
			rows = append(rows, d)
		}
	}

	if db.world.withoutOrderedRelease {
		slices.Reverse(rows)
	}

	return rows
}

// decide runs a command on the open dead letters for which selects returns true.
func (w *world) decide(selects func(*simDeadLetter) bool, apply func(*simLedger, *simDeadLetter)) {
	db := w.postgres

	selected := slices.DeleteFunc(db.openDeadLetters(), func(d *simDeadLetter) bool { return d.isHeld || !selects(d) })
	if len(selected) == 0 {
		return
	}

	l := db.beginLedger()
	db.requestRelease(l)
	db.commitLedger(l)

	for _, d := range selected {
		apply(db.ledger(), d)
	}
}

// retry queues dead letters. Unless their rows are corrected, they fail again.
func (w *world) retry(selects func(*simDeadLetter) bool, corrects bool) {
	db := w.postgres

	w.decide(selects, func(_ *simLedger, d *simDeadLetter) {
		d.queuedLSN = cmp.Or(d.queuedLSN, db.endLSN)

		if corrects {
			w.isCorrected[d.row.name] = true
		}

		w.log.Debug("retry", "row", d.row.name, "corrects", corrects, "end_lsn", db.endLSN)
	})
}

// discard leaves out the events that may be on their way to the stream, as the command refuses them.
func (w *world) discard(selects func(*simDeadLetter) bool) {
	db := w.postgres

	isAccepted := func(d *simDeadLetter) bool {
		return selects(d) && (w.withoutFinalDiscards || !db.ledger().hasScheduled(d.row.id))
	}

	w.decide(isAccepted, func(l *simLedger, d *simDeadLetter) {
		for _, open := range db.openDeadLetters() {
			if open.row.name == d.row.name {
				open.resolvedLSN = db.endLSN
			}
		}

		events := []ledger.Event{{ID: d.row.id}}
		l.insert(simReceipt{Receipt: ledger.Receipt{Events: events}, state: ledger.Skipped, discardedRow: d.row.name})

		w.wasDiscarded[d.row.name] = true
		w.log.Debug("discard", "row", d.row.name, "end_lsn", d.resolvedLSN)
	})
}

func (w *world) someDeadLetters(*simDeadLetter) bool {
	return w.oneIn(2)
}

// resolveAll corrects and retries every dead letter that waits for an operator, or discards it if its row is gone.
func (w *world) resolveAll() {
	w.discard(func(d *simDeadLetter) bool { return d.queuedLSN == 0 && w.postgres.isDeleted(d.row) })

	// A retry cannot succeed without a row, and would keep the next discard from being accepted.
	w.retry(func(d *simDeadLetter) bool {
		return !w.postgres.isDeleted(d.row) && (!w.isCorrected[d.row.name] || d.queuedLSN == 0)
	}, true)
}

// checkAggregateOrder is called when the stream stores the event of a row. The earlier events of its aggregate must
// be there already, unless an exemption applies.
func (w *world) checkAggregateOrder(row string) {
	aggregateID := w.aggregateIDs[row]
	if aggregateID == "" || w.lostInFailover[row] {
		return
	}

	for e := range w.postgres.events {
		if e.aggregateID != aggregateID {
			continue
		}

		if e.name == row {
			return
		}

		if w.stream.has(delivery{row: e.name}) {
			continue
		}

		if !w.allows(w.reasonToWait(e)) {
			w.violate(aggregateOrder, "row %s has overtaken row %s", row, e.name)

			return
		}
	}
}

func TestSimulatorFindsABrokenHoldOrRelease(t *testing.T) {
	expectViolation(t, aggregateOrder, func(w *world) { w.withoutStoredHolds = true })
	expectViolation(t, aggregateOrder, func(w *world) { w.withoutOrderedRelease = true })
}

func TestSimulatorFindsARevivedDiscard(t *testing.T) {
	expectViolation(t, discardIsFinal, func(w *world) { w.withoutFinalDiscards = true })
}

// commitTo commits a row of an aggregate.
func (w *world) commitTo(aggregateID, name string) {
	w.aggregateIDs[name] = aggregateID
	w.postgres.commit(name)
}

// New events commit during each write of held ones, so no LSN is ever past all of those writes.
func TestSlotAdvancesAlongsideABusyHeldAggregate(t *testing.T) {
	runScenario(t, func(w *world, _ *process) {
		db := w.postgres
		db.deadLetterDelay = 200 * time.Millisecond

		w.commitTo("1", poisonSuffix)

		for n := range 400 {
			w.commitTo("1", fmt.Sprint("e", n))
			w.wait(50 * time.Millisecond)

			db.physicalSlotLSN = db.endLSN
		}

		if halfway := db.wal[len(db.wal)/2].endLSN; db.confirmedLSN < halfway {
			w.t.Errorf("confirmed %s, want at least %s", db.confirmedLSN, halfway)
		}
	})
}

func TestFailedRetryCopiesNoHeldEvent(t *testing.T) {
	runScenario(t, func(w *world, _ *process) {
		const heldEvents = 100

		w.commitTo("1", poisonSuffix)
		for n := range heldEvents {
			w.commitTo("1", fmt.Sprint("e", n))
		}
		w.wait(time.Minute)

		w.retry(allDeadLetters, false)
		w.wait(time.Minute)

		if rows := len(w.postgres.deadLetters); rows != heldEvents+2 {
			w.t.Errorf("%d rows, want one for each held event and each attempt", rows)
		}
	})
}

// A retry fails again, so the leader passes over the held event behind it. The next leader finds a later message
// and a removed one, and must not conclude that the held event was published too.
func TestDiscardDoesNotHideAFailedRetry(t *testing.T) {
	runScenario(t, func(w *world, p *process) {
		w.commitTo("1", poisonSuffix)
		w.commitTo("2", "corrected"+poisonSuffix)
		w.commitTo("2", "consumed")
		w.commitTo("1", "held")
		w.commitTo("2", "last")
		w.wait(time.Minute)

		// The rate limit leaves time for a receipt after the first message, which is the last that the leader stores.
		p.kill()
		w.isCorrected["corrected"+poisonSuffix] = true
		w.retry(allDeadLetters, false)

		leader := w.startProcess()
		leader.forwarder.cfg.MaxRate = 0.2
		w.wait(3 * time.Second)
		w.postgres.rejectsReceipts = true
		w.wait(time.Minute)

		leader.kill()
		w.postgres.rejectsReceipts = false

		w.stream.consume(2)

		// The first discard is refused, because the release is still queued.
		w.discard(allDeadLetters)

		w.startProcess()
		w.wait(time.Minute)

		w.discard(allDeadLetters)
		w.wait(time.Minute)
		w.checkConvergence()
		w.checkNoLoss()
	})
}

package forwarder

import (
	"context"
	"errors"
	"time"

	"github.com/jackc/pglogrepl"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/reconcile"
	"github.com/outbox-cdc/outbox-cdc/internal/store/deadletter"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/store/outboxtable"
)

// simTables is one process's SQL access. It implements ledger, deadLetterStore and outboxTable.
type simTables struct {
	process  *process
	world    *world
	postgres *simPostgres
}

// simDeadLetter names a row, and the end of the commit that stored its dead letter.
type simDeadLetter struct {
	row       string
	storedLSN pglogrepl.LSN
}

func (t simTables) loadDeadLetters(
	_ context.Context, _ string, from pglogrepl.LSN,
) (positions map[decode.Position]bool, storedLSN pglogrepl.LSN, err error) {
	positions = map[decode.Position]bool{}

	err = t.process.request(func() error {
		for position := range t.postgres.deadLetters {
			if position.CommitLSN >= from {
				positions[position] = true
			}
		}
		storedLSN = t.postgres.endLSN

		return nil
	})

	return positions, storedLSN, err
}

func (t simTables) storeDeadLetters(_ context.Context, batch deadletter.Batch) (storedLSN pglogrepl.LSN, err error) {
	err = t.process.postgresRequest(func() error {
		if !t.postgres.isHeldBy(batch.WalsenderPID) || t.world.failsOneIn(3) {
			return errConnectionLost
		}

		t.postgres.commit()
		storedLSN = t.postgres.endLSN

		for _, e := range batch.Entries {
			if _, found := t.postgres.deadLetters[e.Event.Position]; !found {
				row := string(e.Event.Value(decode.FieldEventType))
				t.postgres.deadLetters[e.Event.Position] = simDeadLetter{row: row, storedLSN: storedLSN}
			}
		}

		return nil
	})

	return storedLSN, err
}

func (simTables) readCopy(context.Context, int64) (*decode.Event, error) {
	return nil, errors.ErrUnsupported
}

func (simTables) acceptRelation(decode.Relation) (bool, error) {
	return true, nil
}

func (simTables) readFingerprint(context.Context) (outboxtable.Fingerprint, error) {
	return outboxtable.Fingerprint{}, nil
}

// readRows occasionally returns only the first row, as it would if that were large.
func (t simTables) readRows(_ context.Context, eventIDs []string) ([]*decode.Event, error) {
	decoder, err := decode.NewRowDecoder(simConfig.Table, simConfig.Columns, t.postgres.columns())
	if err != nil {
		return nil, err
	}

	events := make([]*decode.Event, len(eventIDs))

	err = t.process.postgresRequest(func() error {
		if t.world.failsOneIn(10) {
			events = events[:1]
		}

		rows := t.postgres.rows()

		for i := range events {
			if row, found := rows[eventIDs[i]]; found {
				events[i] = decoder.Decode(row.values())
			}
		}

		return nil
	})

	return events, err
}

func (t simTables) findRows(context.Context, []string) (map[string]bool, error) {
	hasRow := map[string]bool{}

	return hasRow, t.process.postgresRequest(func() error {
		for id := range t.postgres.rows() {
			hasRow[id] = true
		}

		return nil
	})
}

func (simTables) adopt(context.Context) error {
	return errors.ErrUnsupported
}

// recoverRecent occasionally leaves the gap to the audit, as it would if the search took too long.
func (t simTables) recoverRecent(context.Context) (recovered int64, err error) {
	err = t.process.postgresRequest(func() error {
		if !t.world.failsOneIn(3) {
			recovered = t.world.recoverGap()
		}

		return nil
	})

	return recovered, err
}

// audit closes the gap after an interruption. Any other gap waits for an operator.
func (t simTables) audit(context.Context) (reconcile.AuditResult, error) {
	result := reconcile.AuditResult{NextDelay: time.Hour}

	err := t.process.postgresRequest(func() error {
		if !t.postgres.ledger().interrupted {
			return nil
		}

		result.Recovered = t.world.recoverGap()

		l := t.postgres.ledger()
		l.interrupted = false
		t.postgres.commitLedger(l)

		return nil
	})

	return result, err
}

// recoverGap requests the rows that the slot has passed and that are not settled, and returns their number.
// It ignores those that no fault explains, so that it cannot make up for a bug.
func (w *world) recoverGap() int64 {
	db := w.postgres
	hasReceipt := db.ledger().eventIDs(ledger.Stored, ledger.Owed)

	var gap []simEvent

	for e := range db.events {
		isPassed := e.position.CommitLSN < db.confirmedLSN
		isSettled := hasReceipt[e.id] || db.hasDeadLetter(e)

		if w.inGap[e.name] && isPassed && !isSettled && !db.isDeleted(e) {
			gap = append(gap, e)

			// In a shared stream, a late message can raise the high-water mark past the request.
			w.inGap[e.name] = w.stream.shared
		}
	}

	// A command that replaces the slot records where the new one starts.
	if l := db.ledger(); len(gap) > 0 && l.recordedLSN < db.confirmedLSN {
		l.recordedLSN = db.confirmedLSN
		db.commitLedger(l)
	}

	db.owe(ledger.Request{Reason: ledger.ReasonRecover}, gap)

	return int64(len(gap))
}

// replay requests some rows that have not been replayed yet.
func (w *world) replay() {
	db := w.postgres

	var rows []simEvent

	for e := range db.events {
		if !db.wasReplayed[e.name] && !isPoisonRow(e.name) && w.oneIn(5) {
			rows = append(rows, e)
		}
	}

	db.owe(ledger.Request{Reason: ledger.ReasonReplay, NotBefore: db.endLSN}, rows)

	for _, e := range rows {
		db.replays[e.name] = db.endLSN
		db.wasReplayed[e.name] = true
	}
}

// deleteRows deletes some rows whether or not they have been delivered.
func (w *world) deleteRows() {
	db := w.postgres
	db.commit()

	for e := range db.events {
		if !db.isDeleted(e) && w.oneIn(10) {
			db.deletions[e.name] = db.endLSN
		}
	}
}

package forwarder

import (
	"context"
	"slices"
	"time"

	"github.com/jackc/pglogrepl"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/deadletter"
	"github.com/outbox-cdc/outbox-cdc/internal/receipt"
	"github.com/outbox-cdc/outbox-cdc/internal/reconcile"
)

// simReceipts is the receipt table as of a commit. A failover returns to an earlier one.
type simReceipts struct {
	endLSN pglogrepl.LSN
	stored []receipt.Receipt
	void   []receipt.Receipt
}

// receipts returns a copy of the current table.
func (db *simPostgres) receipts() simReceipts {
	if len(db.receiptVersions) == 0 {
		return simReceipts{}
	}

	current := db.receiptVersions[len(db.receiptVersions)-1]

	return simReceipts{stored: slices.Clone(current.stored), void: slices.Clone(current.void)}
}

// receiptedIDs returns the IDs of the events that the audit would consider delivered.
func (db *simPostgres) receiptedIDs() map[string]bool {
	table := db.receipts()

	ids := map[string]bool{}
	for _, r := range slices.Concat(table.stored, table.void) {
		for _, event := range r.Events {
			ids[event.ID] = true
		}
	}

	return ids
}

// simTables is one process's SQL access. It implements ledger, deadLetterStore and outboxTable.
type simTables struct {
	process  *process
	world    *world
	postgres *simPostgres
}

func (t simTables) readReceipts(read func(simReceipts)) error {
	return t.process.postgresRequest(func() error {
		read(t.postgres.receipts())
		return nil
	})
}

// writeReceipt commits a modification followed by a new receipt. It may fail before or after the
// commit.
func (t simTables) writeReceipt(r receipt.Receipt, modify func(*simReceipts)) error {
	return t.process.postgresRequest(func() error {
		table := t.postgres.receipts()

		var newestNumber int64
		if n := len(table.stored); n > 0 {
			newestNumber = table.stored[n-1].Number
		}

		switch {
		case t.world.withoutReceipts:
			t.postgres.discardedReceipts = r.Number
			return nil
		case t.world.failsOneIn(15):
			return errConnectionLost
		case r.Number != newestNumber+1:
			return receipt.ErrConflict
		}

		modify(&table)

		r.StoredAt = time.Now()
		table.stored = append(table.stored, r)
		table.void = slices.DeleteFunc(table.void, func(void receipt.Receipt) bool {
			return len(void.Events) == 0 || void.Mark.Position.Compare(r.Mark.Position) <= 0
		})

		t.postgres.commit()
		table.endLSN = t.postgres.endLSN
		t.postgres.receiptVersions = append(t.postgres.receiptVersions, table)

		if t.world.failsOneIn(15) {
			return errConnectionLost
		}

		return nil
	})
}

func (t simTables) Append(_ context.Context, r receipt.Receipt) error {
	return t.writeReceipt(r, func(*simReceipts) {})
}

func (t simTables) Rewind(_ context.Context, c receipt.Comparison, state receipt.State) error {
	return t.writeReceipt(c.Rewound(state), func(table *simReceipts) {
		first := slices.IndexFunc(table.stored, func(r receipt.Receipt) bool { return r.Number > c.Valid.Number })

		table.void = append(table.void, table.stored[first:]...)
		table.stored = table.stored[:first]
		slices.SortFunc(table.void, func(a, b receipt.Receipt) int { return a.Mark.Position.Compare(b.Mark.Position) })
	})
}

func (t simTables) Latest(_ context.Context, maxNumber int64, maxSequence uint64) (latest receipt.Receipt, err error) {
	err = t.readReceipts(func(table simReceipts) {
		latest.Number = t.postgres.discardedReceipts

		for _, r := range table.stored {
			if r.Number <= maxNumber && r.Mark.Sequence <= maxSequence {
				latest = r
			}
		}
	})

	return latest, err
}

func (t simTables) LastVoid(context.Context) (last decode.Position, err error) {
	err = t.readReceipts(func(table simReceipts) {
		if n := len(table.void); n > 0 {
			last = table.void[n-1].Mark.Position
		}
	})

	return last, err
}

// VoidAfter returns the smallest possible page: the receipts that end at the next position.
func (t simTables) VoidAfter(_ context.Context, after decode.Position) (page []receipt.Receipt, err error) {
	err = t.readReceipts(func(table simReceipts) {
		for _, r := range table.void {
			fitsPage := len(page) == 0 || page[0].Mark.Position == r.Mark.Position
			if fitsPage && r.Mark.Position.Compare(after) > 0 {
				page = append(page, r)
			}
		}
	})

	return page, err
}

func (simTables) ReportLeader(context.Context, receipt.LeaderReport, uint32) error {
	return nil
}

func (t simTables) loadDeadLetters(
	context.Context, string, pglogrepl.LSN,
) (positions map[decode.Position]bool, storedLSN pglogrepl.LSN, err error) {
	positions = map[decode.Position]bool{}

	err = t.process.request(func() error {
		for position := range t.postgres.deadLetters {
			positions[position] = true
		}
		storedLSN = t.postgres.endLSN

		return nil
	})

	return positions, storedLSN, err
}

func (t simTables) storeDeadLetters(_ context.Context, batch deadletter.Batch) (storedLSN pglogrepl.LSN, err error) {
	err = t.process.postgresRequest(func() error {
		holder := t.postgres.slotHolder

		holdsSlot := holder != nil && holder.server.WalsenderPID == batch.WalsenderPID
		if !holdsSlot || t.world.failsOneIn(3) {
			return errConnectionLost
		}

		t.postgres.commit()
		storedLSN = t.postgres.endLSN

		for _, e := range batch.Entries {
			t.postgres.deadLetters[e.Event.Position] = storedLSN
		}

		return nil
	})

	return storedLSN, err
}

func (simTables) acceptRelation(decode.Relation) (bool, error) {
	return true, nil
}

// audit does nothing, because world.firstUndelivered checks what an audit would find.
func (simTables) audit(context.Context) (reconcile.AuditResult, error) {
	return reconcile.AuditResult{NextDelay: time.Hour}, nil
}

func (t simTables) readRows(_ context.Context, eventIDs []string, visit func(int, *decode.Event) error) error {
	decoder, err := decode.NewRowDecoder(simConfig.Table, simConfig.Columns, simColumns)
	if err != nil {
		return err
	}

	for i, id := range eventIDs {
		var row *decode.Event

		err := t.process.postgresRequest(func() error {
			if id != "" && !t.world.lostInFailover[id] {
				row = decoder.Decode(simRow(id))
			}

			return nil
		})
		if err != nil {
			return err
		}

		if err := visit(i, row); err != nil {
			return err
		}
	}

	return nil
}

package forwarder

import (
	"context"
	"slices"
	"time"

	"github.com/jackc/pglogrepl"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/receipt"
	"github.com/outbox-cdc/outbox-cdc/internal/reconcile"
)

// simReceipts is the receipt table as of a commit. A failover returns to an earlier one.
type simReceipts struct {
	endLSN       pglogrepl.LSN
	stored, void []receipt.Receipt
}

// receipts returns a copy of the current table.
func (pg *simPostgres) receipts() simReceipts {
	if len(pg.receiptHistory) == 0 {
		return simReceipts{}
	}

	current := pg.receiptHistory[len(pg.receiptHistory)-1]

	return simReceipts{stored: slices.Clone(current.stored), void: slices.Clone(current.void)}
}

// receipted returns the IDs of the events that the audit would consider delivered.
func (pg *simPostgres) receipted() map[string]bool {
	table := pg.receipts()

	ids := map[string]bool{}
	for _, r := range slices.Concat(table.stored, table.void) {
		for _, event := range r.Events {
			ids[event.ID] = true
		}
	}

	return ids
}

// recordGap notes the events that a fault has left before the slot without a receipt.
func (pg *simPostgres) recordGap() {
	if pg.w.withoutReceipts {
		return
	}

	receipted := pg.receipted()
	for _, tx := range pg.wal {
		for _, e := range tx.events {
			if tx.commitLSN < pg.confirmed && !receipted[e.id] {
				pg.w.inGap[e.id] = true
			}
		}
	}
}

// advanceSlot moves the slot to the end of the WAL, as recreating it would.
func (pg *simPostgres) advanceSlot() {
	if pg.w.withoutReceipts {
		return
	}

	pg.restart()
	pg.confirmed = pg.endLSN
	pg.recordGap()
}

// undelivered returns an event that is missing from the stream without a trace. An event of a gap
// may be missing as long as no receipt hides it from the audit.
func (w *world) undelivered() (simEvent, bool) {
	receipted := w.pg.receipted()

	for _, tx := range w.pg.wal {
		for _, e := range tx.events {
			_, isDeadLetter := w.pg.letters[e.at]
			isDelivered := w.nats.has[e.id] && (receipted[e.id] || w.withoutReceipts)
			isFoundByAudit := w.inGap[e.id] && !receipted[e.id]

			if !isDelivered && !isDeadLetter && !isFoundByAudit {
				return e, true
			}
		}
	}

	return simEvent{}, false
}

// simLedger is one process's access to the receipts.
type simLedger struct {
	p *process
}

func (l simLedger) read(work func(simReceipts) error) error {
	return l.p.do(func() error {
		if l.p.postgresAway {
			return errCut
		}

		return work(l.p.w.pg.receipts())
	})
}

// write commits a change followed by a new receipt. It may fail before or after the commit.
func (l simLedger) write(r receipt.Receipt, change func(*simReceipts)) error {
	w := l.p.w
	fails := func() bool { return w.faulty && w.rng.IntN(15) == 0 }

	return l.read(func(table simReceipts) error {
		var newestNumber int64
		if n := len(table.stored); n > 0 {
			newestNumber = table.stored[n-1].Number
		}

		switch {
		case w.withoutReceipts:
			w.discardedReceipts = r.Number
			return nil
		case fails():
			return errCut
		case r.Number != newestNumber+1:
			return receipt.ErrConflict
		}

		change(&table)

		r.StoredAt = time.Now()
		table.stored = append(table.stored, r)
		table.void = slices.DeleteFunc(table.void, func(void receipt.Receipt) bool {
			return len(void.Events) == 0 || void.Mark.Position.Compare(r.Mark.Position) <= 0
		})

		w.pg.commit()
		table.endLSN = w.pg.endLSN
		w.pg.receiptHistory = append(w.pg.receiptHistory, table)

		if fails() {
			return errCut
		}

		return nil
	})
}

func (l simLedger) Append(_ context.Context, r receipt.Receipt) error {
	return l.write(r, func(*simReceipts) {})
}

func (l simLedger) Rewind(_ context.Context, c receipt.Comparison, state receipt.State) error {
	return l.write(c.Rewound(state), func(table *simReceipts) {
		first := slices.IndexFunc(table.stored, func(r receipt.Receipt) bool { return r.Number > c.Valid.Number })

		table.void = append(table.void, table.stored[first:]...)
		table.stored = table.stored[:first]
		slices.SortFunc(table.void, func(a, b receipt.Receipt) int { return a.Mark.Position.Compare(b.Mark.Position) })
	})
}

func (l simLedger) Latest(_ context.Context, maxNumber int64, maxSequence uint64) (latest receipt.Receipt, err error) {
	err = l.read(func(table simReceipts) error {
		latest.Number = l.p.w.discardedReceipts

		for _, r := range table.stored {
			if r.Number <= maxNumber && r.Mark.Sequence <= maxSequence {
				latest = r
			}
		}

		return nil
	})

	return latest, err
}

func (l simLedger) LastVoid(context.Context) (last decode.Position, err error) {
	err = l.read(func(table simReceipts) error {
		if n := len(table.void); n > 0 {
			last = table.void[n-1].Mark.Position
		}

		return nil
	})

	return last, err
}

// VoidAfter returns the smallest possible page: the receipts that end at the next position.
func (l simLedger) VoidAfter(_ context.Context, after decode.Position) (page []receipt.Receipt, err error) {
	err = l.read(func(table simReceipts) error {
		for _, r := range table.void {
			fitsPage := len(page) == 0 || page[0].Mark.Position == r.Mark.Position
			if fitsPage && r.Mark.Position.Compare(after) > 0 {
				page = append(page, r)
			}
		}

		return nil
	})

	return page, err
}

func (simLedger) ReportLeader(context.Context, receipt.LeaderReport, uint32) error { return nil }

func (p *process) open(context.Context) error { return nil }
func (p *process) close()                     {}
func (p *process) ledger() ledger             { return simLedger{p} }

// audit does nothing, because world.undelivered checks what an audit would find.
func (p *process) audit(context.Context) (reconcile.AuditResult, error) {
	return reconcile.AuditResult{NextDelay: time.Hour}, nil
}

func (p *process) readRows(_ context.Context, eventIDs []string, visit func(int, *decode.Event) error) error {
	decoder, err := decode.NewRowDecoder(p.f.cfg.Table, p.f.cfg.Columns, simColumns)
	if err != nil {
		return err
	}

	for i, id := range eventIDs {
		var row *decode.Event

		err := p.do(func() error {
			if p.postgresAway {
				return errCut
			}
			if id != "" && !p.w.lost[id] {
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

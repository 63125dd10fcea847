package forwarder

import (
	"context"
	"errors"
	"time"

	"github.com/jackc/pglogrepl"

	"github.com/outbox-cdc/outbox-cdc/checkpoint"
	"github.com/outbox-cdc/outbox-cdc/internal/forwarder/reporting"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/statedb"
)

const (
	// receiptTimeout limits a read of the ledger's head, and the wait for the last receipts of a session.
	receiptTimeout = 10 * time.Second

	// The head is read after each write. With nothing to write, it is read every headInterval if the
	// WAL has grown, as it does with a request. Otherwise it is read every idleHeadInterval, because a
	// request whose commit waits for a standby server becomes visible some time after its WAL has
	// arrived.
	headInterval     = 2 * time.Second
	idleHeadInterval = 5 * time.Second
)

// ledgerMonitor runs on the recorder's goroutine, between its writes. It reports failed writes, and
// polls the head of the ledger for new requests and for the receipts of another leader.
type ledgerMonitor struct {
	ledger    headReader
	recorder  *checkpoint.Recorder
	confirmer *checkpoint.Confirmer
	requests  *requestSignal
	report    *reporting.Reporter

	// headReadAt is when the head was last read, and headLSN the processed LSN at that time.
	headReadAt time.Time
	headLSN    pglogrepl.LSN

	// login ends the process if the password has been changed. The replication connection stays open
	// then, so the session would go on publishing without ever storing a receipt.
	login loginWatch
}

// afterFlush takes the result of an attempt to store receipts. It returns an error if the session has to end.
func (m *ledgerMonitor) afterFlush(ctx context.Context, stored int, err error) error {
	if err == nil {
		if stored == 0 && !m.isHeadReadDue() {
			return nil
		}

		err = m.readHead(ctx)
	}

	// Another leader, or another primary, has taken over.
	if errors.Is(err, statedb.ErrConflict) || errors.Is(err, pg.ErrOtherServer) {
		return err
	}

	m.report.SetReceiptError(err)

	return m.login.observe(err)
}

func (m *ledgerMonitor) isHeadReadDue() bool {
	// A tick that comes after 1.999 seconds must count as the second one.
	elapsed := time.Since(m.headReadAt).Round(checkpoint.FlushInterval)
	hasWALGrown := m.confirmer.ProcessedLSN() != m.headLSN

	return elapsed >= idleHeadInterval || (hasWALGrown && elapsed >= headInterval)
}

// readHead looks for new requests. It returns [statedb.ErrConflict] if the newest receipt
// is not the expected one, as when a command has appended one.
func (m *ledgerMonitor) readHead(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, receiptTimeout)
	defer cancel()

	readAt := time.Now()
	lsn := m.confirmer.ProcessedLSN()

	head, err := m.ledger.Head(ctx)
	if err != nil {
		return err
	}

	m.headReadAt = readAt
	m.headLSN = lsn

	m.requests.note(head)

	if head.Number != m.recorder.StoredNumber() {
		return statedb.ErrConflict
	}

	return nil
}

package forwarder

import (
	"context"
	"errors"
	"time"

	"github.com/jackc/pglogrepl"

	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
)

// receiptWriter stores receipts in the background, so that publishing does not wait for PostgreSQL. A
// receipt is a row of the ledger which records that the stream has stored some events. The publisher
// adds events to the recorder, and the replication slot passes them once the writer has flushed it.
//
// The writer also polls the head of the ledger, which has the newest receipt and shows whether a
// command such as replay has requested something.
type receiptWriter struct {
	recorder *ledger.Recorder
	ledger   receiptLog
	feedback *feedback
	tasks    *taskErrors

	// onHead is called each time the head of the ledger has been read.
	onHead func(ledger.Head)

	// headReadAt is when the head was last read, and headLSN how far the slot had got by then.
	headReadAt time.Time
	headLSN    pglogrepl.LSN

	// login ends the process if the password has been changed. The replication connection stays open
	// then, so the session would go on publishing without ever storing a receipt.
	login loginWatch
}

const (
	receiptInterval = time.Second
	receiptTimeout  = 10 * time.Second

	// The head is read after each write. With nothing to write, it is read every headInterval if the
	// WAL has grown, as it does with a request. Otherwise it is read every idleHeadInterval, because a
	// request whose commit waits for a standby server becomes visible some time after its WAL has
	// arrived.
	headInterval     = 2 * time.Second
	idleHeadInterval = 5 * time.Second
)

// run flushes the recorder periodically, and a last time once done is closed. A failed write is
// retried: in the meantime events are still published, but the slot does not advance.
func (w *receiptWriter) run(ctx context.Context, done <-chan struct{}) error {
	defer w.tasks.setReceiptError(nil)

	ticker := time.NewTicker(receiptInterval)
	defer ticker.Stop()

	for {
		select {
		case <-ticker.C:
		case <-w.recorder.Due():
		case <-done:
			_, err := w.flush(ctx)
			return err
		}

		written, err := w.flush(ctx)
		if written > 0 {
			w.feedback.requestSend()
		}

		if err == nil && written == 0 && !w.isHeadReadDue() {
			continue
		}

		if err == nil {
			err = w.refreshHead(ctx)
		}
		if errors.Is(err, ledger.ErrConflict) {
			return err
		}

		w.tasks.setReceiptError(err)

		if err := w.login.observe(err); err != nil {
			return err
		}
	}
}

func (w *receiptWriter) flush(ctx context.Context) (written int, err error) {
	ctx, cancel := context.WithTimeout(ctx, receiptTimeout)
	defer cancel()

	return w.recorder.Flush(ctx, w.ledger)
}

func (w *receiptWriter) isHeadReadDue() bool {
	// A tick that comes after 1.999 seconds must count as the second one.
	elapsed := time.Since(w.headReadAt).Round(receiptInterval)
	hasWALGrown := w.feedback.processedLSN() != w.headLSN

	return elapsed >= idleHeadInterval || (hasWALGrown && elapsed >= headInterval)
}

// refreshHead passes the head of the ledger to onHead. It returns [ledger.ErrConflict] if the head is
// not what this session expects, as when a former leader's last receipt has committed late.
func (w *receiptWriter) refreshHead(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, receiptTimeout)
	defer cancel()

	readAt := time.Now()
	lsn := w.feedback.processedLSN()

	head, err := w.ledger.Head(ctx)
	if err != nil {
		return err
	}

	w.headReadAt = readAt
	w.headLSN = lsn

	w.onHead(head)

	return w.recorder.Verify(head)
}

package slot

import (
	"context"
	"fmt"
	"strconv"
	"time"

	"github.com/jackc/pgerrcode"
	"github.com/jackc/pglogrepl"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/replication"
)

// Draft is a replication slot under construction: a temporary slot, which [Draft.Persist] copies to
// the permanent one.
//
// A new slot does not deliver the rows that were committed before StartLSN, so the caller has to
// record what becomes of those rows before it calls Persist. No forwarder can start from a draft. If
// the process dies in between, the draft disappears instead of leaving a slot that silently omits
// rows.
type Draft struct {
	StartLSN pglogrepl.LSN

	conn     *pg.Conn
	decoding *decodingConn
	outbox   definition.Outbox
}

// createTemporarySQL takes the name of the slot ($1), and the lock_timeout to set first ($2).
const createTemporarySQL = `
	SELECT (pg_create_logical_replication_slot($1::text::name, 'pgoutput', true)).lsn::text
	FROM set_config('lock_timeout', $2::text, false)`

// NewDraft begins the slot of an outbox, on an additional connection to the server of conn. The
// caller must close the draft.
//
// PostgreSQL first waits for the transactions that have written, in any database. If one outlasts
// the timeout, the error has SQLSTATE lock_not_available.
func NewDraft(ctx context.Context, conn *pg.Conn, outbox definition.Outbox, timeout time.Duration) (*Draft, error) {
	dc, err := openDecodingConn(ctx, conn)
	if err != nil {
		return nil, err
	}

	draft := &Draft{conn: conn, decoding: dc, outbox: outbox}
	milliseconds := strconv.FormatInt(timeout.Milliseconds(), 10)

	if err := dc.QueryRow(ctx, createTemporarySQL, dc.temporaryName(), milliseconds).Scan(&draft.StartLSN); err != nil {
		dc.Release(ctx)

		return nil, fmt.Errorf("create slot %s: %w", outbox.Slot, err)
	}

	return draft, nil
}

// Peek is like the function [Peek].
func (d *Draft) Peek(ctx context.Context, visit Visitor) error {
	return d.decoding.peek(ctx, d.conn, d.outbox, d.decoding.temporaryName(), endOfWAL, visit)
}

// NeededToCreate is the number of free slots that it takes to create one; see [Draft.Persist].
const NeededToCreate = 2

// Persist creates the permanent slot, which takes a second free slot for a moment. It returns false
// if another program has created one of that name in the meantime.
func (d *Draft) Persist(ctx context.Context) (bool, error) {
	_, err := d.decoding.Exec(ctx, copySQL, d.decoding.temporaryName(), d.outbox.Slot, false)
	if pg.SQLState(err) == pgerrcode.DuplicateObject {
		return false, nil
	}
	if err != nil {
		return false, fmt.Errorf("create slot %s: %w", d.outbox.Slot, err)
	}

	return true, nil
}

// Close discards the draft. A slot that has been persisted remains.
func (d *Draft) Close(ctx context.Context) {
	d.decoding.Release(ctx)
}

// failoverTimeout is needed because the server waits indefinitely if a forwarder reacquires the slot.
const failoverTimeout = 5 * time.Second

// EnableFailover has standby servers synchronize the slot, if the server supports that. A slot that
// comes from a [Draft] is a copy, and a copy never has the failover option. A running leader is
// disconnected, unless the option is enabled already.
func EnableFailover(ctx context.Context, conn *pg.Conn, name string) error {
	info, err := Read(ctx, conn, name)
	if err != nil {
		return err
	}

	if info == nil || !info.FailoverDisabled() {
		return nil
	}

	ctx, cancel := context.WithTimeout(ctx, failoverTimeout)
	defer cancel()

	replicationConn, err := replication.Connect(ctx, replication.Config(conn.Target), conn.ApplicationName)
	if err != nil {
		return err
	}
	defer replicationConn.Close()

	// Only an inactive slot can be altered. The leader reconnects automatically.
	if err := Disconnect(ctx, conn, name); err != nil {
		return err
	}

	return replicationConn.SetFailover(ctx, name)
}

// Drop drops the replication slot of an outbox, and with it the events that the slot has not
// delivered. It refuses a [Foreign] slot, which has the same name but belongs to something else. If
// the slot is being read, the error has SQLSTATE object_in_use.
func Drop(ctx context.Context, conn *pg.Conn, outbox definition.Outbox) (existed bool, err error) {
	info, err := Read(ctx, conn, outbox.Slot)
	if err != nil || info == nil {
		return false, err
	}

	if info.Health() == Foreign {
		return true, info.Fault(outbox)
	}

	_, err = conn.Exec(ctx, "SELECT pg_drop_replication_slot($1)", outbox.Slot)
	if pg.SQLState(err) == pgerrcode.UndefinedObject {
		return false, nil
	}
	if err != nil {
		return true, fmt.Errorf("drop slot %s: %w", outbox.Slot, err)
	}

	return true, nil
}

const terminateWalsenderSQL = `
	SELECT pg_terminate_backend(active_pid)
	FROM pg_replication_slots
	WHERE slot_name = $1`

// Disconnect ends the session that reads a slot, if there is one. It does not wait for that.
func Disconnect(ctx context.Context, conn *pg.Conn, name string) error {
	return pg.Exec(ctx, conn, "disconnect the reader of slot "+name, terminateWalsenderSQL, name)
}

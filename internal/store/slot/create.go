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
)

// Draft is a slot that does not have its name yet: a temporary slot, which [Draft.Persist] copies to
// the permanent one. In between, the caller accounts for the rows that are older than the slot. No
// forwarder can start from a draft, and it leaves nothing behind if its process dies.
type Draft struct {
	// StartLSN separates the transactions that the slot will deliver from those that it will not.
	StartLSN pglogrepl.LSN

	conn    *pg.Conn
	session *session
	outbox  definition.Outbox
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
	s, err := openSession(ctx, conn)
	if err != nil {
		return nil, err
	}

	draft := &Draft{conn: conn, session: s, outbox: outbox}
	milliseconds := strconv.FormatInt(timeout.Milliseconds(), 10)

	if err := s.QueryRow(ctx, createTemporarySQL, s.temporaryName(), milliseconds).Scan(&draft.StartLSN); err != nil {
		s.Release(ctx)

		return nil, fmt.Errorf("create slot %s: %w", outbox.Slot, err)
	}

	return draft, nil
}

// Peek is like the function [Peek].
func (d *Draft) Peek(ctx context.Context, visit Visitor) error {
	return d.session.peek(ctx, d.conn, d.outbox, d.session.temporaryName(), endOfWAL, visit)
}

// NeededToCreate is the number of free slots that it takes to create one; see [Draft.Persist].
const NeededToCreate = 2

// Persist creates the permanent slot, which takes a second free slot for a moment. It returns false
// if another program has created one of that name in the meantime.
func (d *Draft) Persist(ctx context.Context) (bool, error) {
	_, err := d.session.Exec(ctx, copySQL, d.session.temporaryName(), d.outbox.Slot, false)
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
	d.session.Release(ctx)
}

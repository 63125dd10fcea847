package slot

import (
	"errors"

	"github.com/jackc/pgerrcode"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
)

// walReaderFile is the source file of PostgreSQL that reports a missing WAL segment. A missing output
// plugin has the same SQLSTATE, but is no reason to give up the slot.
const walReaderFile = "xlogutils.c"

// A slot can look intact in pg_replication_slots although the server can never decode it. Only an
// attempt to do so reveals these conditions.
var (
	// ErrTooOld reports that the slot predates its publication.
	ErrTooOld error = fault.NewOperator(fault.CodeSlotTooOld,
		"the slot is older than its publication: the server cannot read it", fault.HintRecover, nil)

	// ErrWithoutWAL reports that the slot begins before the oldest WAL of the server, as when it
	// was copied to a standby that had been cloned later.
	ErrWithoutWAL error = fault.NewOperator(fault.CodeSlotUnreadable,
		"the slot needs WAL that the server does not have: the server cannot read it", fault.HintRecover, nil)
)

// classifyDecodingError returns [ErrTooOld] or [ErrWithoutWAL] if that is what an error from
// decoding a slot means. Otherwise it returns err.
func classifyDecodingError(err error) error {
	pgErr, ok := errors.AsType[*pgconn.PgError](err)

	switch {
	case !ok:
		return err
	case pgErr.Code == pgerrcode.UndefinedObject:
		return ErrTooOld
	case pgErr.Code == pgerrcode.UndefinedFile && pgErr.File == walReaderFile:
		return ErrWithoutWAL
	default:
		return err
	}
}

// IsUnreadable reports whether err wraps [ErrTooOld] or [ErrWithoutWAL]. Such a slot has
// to be replaced.
func IsUnreadable(err error) bool {
	return errors.Is(err, ErrTooOld) || errors.Is(err, ErrWithoutWAL)
}

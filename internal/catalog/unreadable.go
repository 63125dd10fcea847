package catalog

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
	// ErrSlotTooOld reports that the slot predates its publication.
	ErrSlotTooOld error = fault.NewOperator(fault.CodeSlotTooOld,
		"the slot is older than its publication: the server cannot read it", fault.HintRecover, nil)

	// ErrSlotWithoutWAL reports that the slot begins before the oldest WAL of the server, as when it
	// was copied to a standby that had been cloned later.
	ErrSlotWithoutWAL error = fault.NewOperator(fault.CodeSlotUnreadable,
		"the slot needs WAL that the server does not have: the server cannot read it", fault.HintRecover, nil)
)

// ClassifyDecodingError returns [ErrSlotTooOld] or [ErrSlotWithoutWAL] if that is what an error from
// decoding a slot means. Otherwise it returns err.
func ClassifyDecodingError(err error) error {
	pgErr, ok := errors.AsType[*pgconn.PgError](err)

	switch {
	case !ok:
		return err
	case pgErr.Code == pgerrcode.UndefinedObject:
		return ErrSlotTooOld
	case pgErr.Code == pgerrcode.UndefinedFile && pgErr.File == walReaderFile:
		return ErrSlotWithoutWAL
	default:
		return err
	}
}

// IsSlotUnreadable reports whether err wraps [ErrSlotTooOld] or [ErrSlotWithoutWAL]. Such a slot has
// to be replaced.
func IsSlotUnreadable(err error) bool {
	return errors.Is(err, ErrSlotTooOld) || errors.Is(err, ErrSlotWithoutWAL)
}

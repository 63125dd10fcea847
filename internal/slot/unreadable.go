package slot

import (
	"errors"

	"github.com/jackc/pgerrcode"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/config"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/replication"
)

// A slot can look intact in pg_replication_slots although the server can never decode it. Only an
// attempt to do so reveals that. The same SQLSTATEs mean something else in any other statement.

// walReaderFile is the source file of PostgreSQL that reports a missing WAL segment. A missing output
// plugin has the same SQLSTATE, but is no reason to give up the slot.
const walReaderFile = "xlogutils.c"

// tooOldError reports that the slot predates its publication. The cause may be nil.
func tooOldError(outbox config.Outbox, cause error) error {
	const message = "the slot is older than its publication: the server cannot read it"

	return fault.NewOperator(fault.CodeSlotTooOld, message, outbox.Command("recover"), cause)
}

// classifyPeekError classifies an error from decoding a slot through SQL.
func classifyPeekError(outbox config.Outbox, err error) error {
	serverErr, ok := errors.AsType[*pgconn.PgError](err)

	switch {
	case !ok:
		return ClassifyDecoderError(err)

	case serverErr.Code == pgerrcode.UndefinedObject:
		return tooOldError(outbox, nil)

	// That happens to a slot that was copied to a standby server which had been cloned later.
	case serverErr.Code == pgerrcode.UndefinedFile && serverErr.File == walReaderFile:
		const message = "the slot needs WAL that the server does not have: the server cannot read it"

		return fault.NewOperator(fault.CodeSlotUnreadable, message, outbox.Command("recover"), nil)

	default:
		return err
	}
}

// ClassifyStreamError classifies an error from starting or receiving the replication stream of a slot.
func ClassifyStreamError(outbox config.Outbox, err error) error {
	if notice, ok := errors.AsType[*replication.NoticeError](err); ok && notice.SkipsPublication() {
		return tooOldError(outbox, err)
	}

	switch pg.SQLState(err) {
	case pgerrcode.UndefinedObject:
		const message = "the slot is missing, or older than its publication"

		return fault.NewOperator(fault.CodeSlotUnreadable, message, outbox.Command("recover"), err)

	case pgerrcode.ObjectNotInPrerequisiteState, // The slot was invalidated.
		pgerrcode.UndefinedFile: // The WAL was removed.
		return fault.NewOperator(fault.CodeSlotUnreadable, "the server cannot read the slot", outbox.Command("recover"), err)

	default:
		return err
	}
}

// ClassifyDecoderError classifies an error from decoding the messages of a slot.
func ClassifyDecoderError(err error) error {
	if _, ok := errors.AsType[*decode.MissingColumnError](err); ok {
		hint := "with setup --update --columns, map only those columns until the slot has delivered such rows"

		return fault.NewOperator(fault.CodeColumnMissing, "", hint, err)
	}

	if errors.Is(err, decode.ErrInvalidMessage) {
		return fault.NewOperator(fault.CodePostgres, "", "", err)
	}

	return err
}

// IsUnreadable reports whether err shows that the server cannot decode a slot. It has to be replaced.
func IsUnreadable(err error) bool {
	return fault.Is(err, fault.CodeSlotTooOld) || fault.Is(err, fault.CodeSlotUnreadable)
}

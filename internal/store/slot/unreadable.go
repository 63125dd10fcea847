package slot

import (
	"errors"

	"github.com/jackc/pgerrcode"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/replication"
)

// IsUnreadable reports whether err shows that the server has failed to decode a slot. The slot may
// still deliver the events before the failure; see [ReadDeliverable].
//
// Such a slot can look intact in pg_replication_slots, and the SQLSTATEs of a failed attempt mean
// something else in other statements. So err must have passed through a function such as
// [ClassifyStreamError], which assigns one of these codes:
//   - CodeSlotTooOld: the publication was created after some of the slot's WAL, as when it has been
//     dropped and created again. The server looks it up as of each change, and does not find it.
//   - CodeSlotUnreadable: the slot, or WAL that it needs, is gone.
//   - CodeSlotUndecodable: any other error that the contents of the slot may have caused.
//
// A forwarder replaces the slot automatically in the first two cases, but not in the third.
func IsUnreadable(err error) bool {
	return fault.Is(err, fault.CodeSlotTooOld) || fault.Is(err, fault.CodeSlotUnreadable) || fault.Is(err, fault.CodeSlotUndecodable)
}

// These source files of PostgreSQL tell errors with the same SQLSTATE apart.
const (
	// walReaderFile raises undefined_file for a missing WAL segment. A missing output plugin has
	// that SQLSTATE too, but is no reason to give up the slot.
	walReaderFile = "xlogutils.c"

	// pluginLoaderFile raises insufficient_privilege for a plugin that output_plugin_libraries does not list.
	pluginLoaderFile = "logical.c"

	// temporaryFileWriter fails if the result of a peek does not fit on the disk. That says nothing
	// about the slot: a leader streams the same changes without such a file.
	temporaryFileWriter = "buffile.c"
)

// tooOldError reports that the slot predates its publication. The cause may be nil.
func tooOldError(outbox definition.Outbox, cause error) error {
	const message = "the slot is older than its publication: the server cannot read it"

	return newError(outbox, fault.CodeSlotTooOld, message, cause)
}

// ExplainPluginError classifies the server's refusal to load the output plugin, which no other slot or role
// would change. It returns any other error unchanged.
func ExplainPluginError(err error) error {
	serverErr, ok := errors.AsType[*pgconn.PgError](err)
	if isRefusal := ok && serverErr.Code == pgerrcode.InsufficientPrivilege && serverErr.File == pluginLoaderFile; !isRefusal {
		return err
	}

	return fault.NewOperator(fault.CodeServerOutputPlugin, "", "", err)
}

// classifyPeekError classifies an error from decoding a slot through SQL.
func classifyPeekError(outbox definition.Outbox, err error) error {
	serverErr, ok := errors.AsType[*pgconn.PgError](err)

	switch {
	case !ok:
		return ClassifyDecoderError(outbox, err)

	case serverErr.Code == pgerrcode.UndefinedObject:
		return tooOldError(outbox, nil)

	// That happens to a slot that was copied to a standby server which had been cloned later.
	case serverErr.Code == pgerrcode.UndefinedFile && serverErr.File == walReaderFile:
		const message = "the slot needs WAL that the server does not have: the server cannot read it"

		return newError(outbox, fault.CodeSlotUnreadable, message, nil)

	case serverErr.Code == pgerrcode.UndefinedFile, serverErr.File == temporaryFileWriter:
		return err

	default:
		return classifyDecodingFailure(outbox, err)
	}
}

// ClassifyStreamError classifies an error from receiving the replication stream of a slot.
func ClassifyStreamError(outbox definition.Outbox, err error) error {
	if notice, ok := errors.AsType[*replication.NoticeError](err); ok && notice.SkipsPublication() {
		return tooOldError(outbox, err)
	}

	if classified := ClassifyStartError(outbox, err); IsUnreadable(classified) {
		return classified
	}

	return classifyDecodingFailure(outbox, err)
}

// classifyDecodingFailure handles the errors that are on no list, such as that for a row whose text exceeds 1 GB,
// or for a catalog that was vacuumed while the server was a standby. Their cause may be transient, so only an operator
// gives up the slot.
func classifyDecodingFailure(outbox definition.Outbox, err error) error {
	serverErr, ok := errors.AsType[*pgconn.PgError](err)
	if !ok || !concernsWAL(serverErr) {
		return err
	}

	failure := newError(outbox, fault.CodeSlotUndecodable, "the server cannot decode the slot", err)
	failure.Class = fault.Classify(serverErr).Class

	return failure
}

// concernsWAL reports whether an error may be due to what the slot contains, rather than to the connection,
// a timeout, a privilege or the availability of slots.
func concernsWAL(err *pgconn.PgError) bool {
	// Anything more severe ends the connection.
	if err.SeverityUnlocalized != "ERROR" {
		return false
	}

	switch err.Code {
	case pgerrcode.LockNotAvailable,
		pgerrcode.InsufficientPrivilege,
		pgerrcode.ObjectInUse,
		pgerrcode.ConfigurationLimitExceeded:
		return false
	default:
		return !pgerrcode.IsConnectionException(err.Code) && !pgerrcode.IsOperatorIntervention(err.Code)
	}
}

// ClassifyStartError classifies an error from starting the replication stream of a slot.
func ClassifyStartError(outbox definition.Outbox, err error) error {
	switch pg.SQLState(err) {
	case pgerrcode.UndefinedObject:
		const message = "the slot is missing, or older than its publication"

		return newError(outbox, fault.CodeSlotUnreadable, message, err)

	case pgerrcode.ObjectNotInPrerequisiteState, // The slot was invalidated.
		pgerrcode.UndefinedFile: // The WAL was removed.
		return newError(outbox, fault.CodeSlotUnreadable, "the server cannot read the slot", err)

	default:
		return ExplainPluginError(err)
	}
}

// ClassifyDecoderError classifies an error from decoding the messages of a slot.
func ClassifyDecoderError(outbox definition.Outbox, err error) error {
	if _, ok := errors.AsType[*decode.MissingColumnError](err); ok {
		return newError(outbox, fault.CodeColumnMissing, "", err)
	}

	if errors.Is(err, decode.ErrInvalidMessage) {
		return fault.NewOperator(fault.CodePostgres, "", "", err)
	}

	return err
}

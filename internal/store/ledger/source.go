package ledger

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/store/outboxtable"
	"github.com/outbox-cdc/outbox-cdc/internal/store/stream"
)

// Source keeps the facts that concern an outbox as a whole rather than single events. They are in one
// row of outbox_source, whose key is the source: the name of the outbox in messages and receipts.
type Source struct{ store }

// SourceState is what the ledger knows about a source as a whole.
type SourceState struct {
	// Phase is how far setup has got.
	Phase SetupStage

	// Leader is what the last leader has reported about itself, or nil if none has yet.
	Leader *LeaderReport

	// GapEvents counts the rows that the slot has missed, and that wait for an operator.
	GapEvents int64

	// Table is the one whose rows the receipts name.
	Table RecordedTable

	// Publication is the version of the publication as of the last session, or empty before the
	// first. If the current one differs, the slot may have missed rows in between.
	Publication string

	// Timeline is that of the last session or new slot, or zero before the first.
	Timeline uint32

	// RowIdentity is the event ID column, its type and the row filter as of the last comparison of the
	// whole table with the receipts. It is empty before the first.
	RowIdentity string

	// Interruption says whether the slot may have missed rows since that comparison.
	Interruption Interruption

	// OthersDeleteRows means that something other than prune has deleted a row soon after its
	// delivery. A row that the slot misses may then vanish without a trace.
	OthersDeleteRows bool

	// AuditCursor is where the next audit begins, or nil if it has to check the whole table.
	AuditCursor *AuditCursor

	// AuditRevision changes whenever the result of an audit in progress becomes stale.
	AuditRevision int64
}

// Identifies reports whether the receipts refer to the rows of the table as it is now. After a change of
// the event ID or the row filter, a row without a receipt may well have been delivered.
func (s SourceState) Identifies(current outboxtable.Fingerprint) bool {
	return s.RowIdentity == "" || s.RowIdentity == current.RowIdentity
}

const sourceStateSQL = `
	SELECT phase, leader, system_id, coalesce(table_class::oid, 0), table_oid, database_oid <> ` + databaseOIDSQL + `,
	       publication, timeline, row_identity, interruption, others_delete_rows, audit_cursor, audit_revision,
	       (SELECT coalesce(sum(events), 0) FROM {schema}.outbox_gap WHERE source = $1)
	FROM {schema}.outbox_source
	WHERE source = $1`

// State reads the state of the source. Its phase is [PhaseNew] if it is unknown, and after an error.
func (s Source) State(ctx context.Context) (SourceState, error) {
	state := SourceState{Phase: PhaseNew}

	err := s.db.QueryRow(ctx, s.sql(sourceStateSQL), s.source).Scan(
		&state.Phase, &state.Leader, &state.Table.SystemID, &state.Table.OID, &state.Table.OriginalOID, &state.Table.IsInOtherDatabase,
		&state.Publication, &state.Timeline, &state.RowIdentity, &state.Interruption, &state.OthersDeleteRows,
		&state.AuditCursor, &state.AuditRevision, &state.GapEvents)
	if err != nil && !errors.Is(err, pgx.ErrNoRows) {
		return SourceState{Phase: PhaseNew}, fmt.Errorf("read state of source %q: %w", s.source, err)
	}

	return state, nil
}

const createSourceSQL = `INSERT INTO {schema}.outbox_source (source) VALUES ($1) ON CONFLICT DO NOTHING`

// create adds the row of the source unless it exists.
func (s Source) create(ctx context.Context) error {
	return s.exec(ctx, "register source "+s.source, createSourceSQL, s.source)
}

// An outbox is often set up on a table that has rows already. None of them has a receipt, yet a
// poller may have published them all. They count as missed only once an operator has chosen a
// backfill, and the phase records whether that has happened.

// SetupStage is how far the setup of a source has got.
type SetupStage string

const (
	// PhaseNew means that no command has decided about the rows that predate the outbox. A row without a
	// receipt may be one that another program has published long ago.
	PhaseNew SetupStage = "new"

	// PhaseBackfillChosen means that every row without a receipt is to be published.
	PhaseBackfillChosen SetupStage = "backfill-chosen"

	// PhaseReady means that the source has also had a slot.
	PhaseReady SetupStage = "ready"
)

// A receipt names a row by its event ID alone, so it holds only for the table in which it was issued. Another
// table of the same name may have other rows under the same IDs, because its sequence has started over.

// RecordedTable identifies the table whose rows the receipts name. It is zero until a slot or a session has
// been recorded.
type RecordedTable struct {
	// SystemID is the system identifier of the cluster in which it was recorded.
	SystemID string

	// OID follows the table through a dump that is restored together with the ledger, and through an upgrade.
	// OriginalOID stays as it was recorded.
	OID         uint32
	OriginalOID uint32

	// IsInOtherDatabase reveals CREATE DATABASE with a template, which preserves the OIDs of all tables.
	IsInOtherDatabase bool
}

// IsRestoredIn reports whether the table and the ledger have since been restored from a dump or a template in
// the same cluster. In another cluster, that is an upgrade.
func (t RecordedTable) IsRestoredIn(systemID string) bool {
	return t.SystemID == systemID && (t.OID != t.OriginalOID || t.IsInOtherDatabase)
}

// NamesFormerTable reports whether the table has been replaced by one whose rows may have the IDs of the
// receipts without being their events. UUIDs are never reissued, so their receipts hold for a copy of the table.
func (s SourceState) NamesFormerTable(current outboxtable.Fingerprint) bool {
	return s.Table.OID != 0 && s.Table.OID != current.TableOID && !current.HasUUIDs
}

const databaseOIDSQL = `(SELECT oid FROM pg_database WHERE datname = current_database())`

// recordTableSQL also forgets an LSN of another cluster.
const recordTableSQL = `
	UPDATE {schema}.outbox_source
	SET deletions_lsn = CASE WHEN system_id IN ('', ` + systemIDSQL + `) THEN deletions_lsn ELSE '0/0' END,
	    system_id = ` + systemIDSQL + `,
	    database_oid = ` + databaseOIDSQL + `,
	    table_class = $2::oid,
	    table_oid = $2::oid
	WHERE source = $1`

// RecordTable records that the receipts name rows of the table as it is now. If they name those of a former
// table, the caller must call [Log.ForgetEvents] in the same transaction.
func (s Source) RecordTable(ctx context.Context, current outboxtable.Fingerprint) error {
	return s.exec(ctx, "record the table", recordTableSQL, s.source, current.TableOID)
}

const forgetEventsSQL = `
	UPDATE {schema}.outbox_receipt
	SET event_ids = '{}', positions = '', last_event_id = ''
	WHERE source = $1 AND state IN ('stored', 'skipped') AND events > 0`

// ForgetEvents removes the event IDs from the stored and skipped receipts, so that they cover no row of another
// table. Their marks remain. The next audit checks the whole table.
func (l Log) ForgetEvents(ctx context.Context) error {
	if err := l.exec(ctx, "clear the receipts of the former table", forgetEventsSQL, l.source); err != nil {
		return err
	}

	return l.exec(ctx, "reset the audit", restartAuditSQL, l.source)
}

const (
	streamConfigSQL = `SELECT (SELECT stream_config FROM {schema}.outbox_source WHERE source = $1)`

	// recordStreamConfigSQL neither writes nor locks the row if the configuration is unchanged.
	recordStreamConfigSQL = `
		INSERT INTO {schema}.outbox_source (source, stream_config)
		SELECT $1, $2::text::jsonb
		WHERE NOT EXISTS (SELECT FROM {schema}.outbox_source WHERE source = $1 AND stream_config = $2::text::jsonb)
		ON CONFLICT (source) DO UPDATE SET stream_config = excluded.stream_config`
)

// StreamConfig returns the configuration that the stream was last seen with, or nil if it has never been seen.
func (s Source) StreamConfig(ctx context.Context) (stream.Config, error) {
	var config stream.Config
	if err := s.db.QueryRow(ctx, s.sql(streamConfigSQL), s.source).Scan(&config); err != nil {
		return nil, fmt.Errorf("read the recorded configuration of the stream: %w", err)
	}

	return config, nil
}

// RecordStreamConfig stores the configuration of the stream. That must be one which accepts events: a sealed
// stream, for example, could not be created again.
func (s Source) RecordStreamConfig(ctx context.Context, config stream.Config) error {
	encoded, err := json.Marshal(config)
	if err != nil {
		return fmt.Errorf("encode the configuration of the stream: %w", err)
	}

	return s.exec(ctx, "record the configuration of the stream", recordStreamConfigSQL, s.source, string(encoded))
}

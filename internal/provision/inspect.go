package provision

import (
	"context"
	"fmt"

	"github.com/outbox-cdc/outbox-cdc/internal/config"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
)

// Postgres is what the database holds under the config.Outbox. Pointers are nil for what is missing.
type Postgres struct {
	Server      ServerInfo
	Schema      Schema
	Table       *TableInfo
	Replay      *TableInfo
	DeadLetters *TableInfo
	Publication *PublicationInfo
	Slot        *SlotInfo
	// These end a message with the names that may be meant instead of a missing table or slot.
	SimilarTables, OtherSlots string
	Namesake                  string // a table of the same name in another schema of the user's search_path

	missingReceiptGrants []grant
}

// Inspect looks everything up. A standby server is a transient error: nothing can be said there.
func Inspect(ctx context.Context, conn *pgx.Conn, names config.Outbox) (state Postgres, err error) {
	if state.Server, err = ReadServer(ctx, conn); err != nil {
		return state, err
	}
	if state.Server.InRecovery {
		return state, fault.NewTransient("the PostgreSQL server is a standby", "name the primary in --database-url, or all hosts", nil)
	}
	// In the reverse order of setup: what another setup is creating now has what it needs.
	if state.Slot, err = ReadSlot(ctx, conn, names.Slot); err != nil {
		return state, err
	}
	if state.Publication, err = ReadPublication(ctx, conn, names.Publication); err != nil {
		return state, err
	}
	if state.Schema, err = ReadSchema(ctx, conn, Migrations(names)); err != nil {
		return state, err
	}
	if state.missingReceiptGrants, err = missingGrants(ctx, conn, receiptGrant(names), sourceGrant(names)); err != nil {
		return state, err
	}
	if state.DeadLetters, err = ReadTable(ctx, conn, names.DeadLetterTable()); err != nil {
		return state, err
	}
	if state.Replay, err = ReadTable(ctx, conn, names.Table.Replay()); err != nil {
		return state, err
	}
	if state.Table, err = ReadTable(ctx, conn, names.Table); err != nil {
		return state, err
	}
	err = conn.QueryRow(ctx, `SELECT
		coalesce((SELECT min(format('%I.%I', schemaname, tablename))
			FROM pg_tables, regexp_split_to_array(replace(current_setting($4), '$user', current_user), '[", ]+') path
			WHERE tablename = $1::text AND schemaname <> $3::text AND ARRAY[schemaname::text, $3::text] <@ path), ''),
		coalesce((SELECT '; similar: ' || string_agg(oid::regclass::text, ', ')
			FROM pg_class WHERE lower(relname) = lower($1) AND relkind IN ('r', 'p')), ''),
		coalesce((SELECT '; this database has the slots: ' || string_agg(slot_name, ', ')
			FROM pg_replication_slots WHERE database = current_database() AND plugin = $2 AND NOT temporary), '')`,
		names.Table.Name, plugin, names.Table.Schema, pg.UserSearchPath).Scan(&state.Namesake, &state.SimilarTables, &state.OtherSlots)
	if err != nil {
		return state, fmt.Errorf("list tables and slots: %w", err)
	}
	return state, nil
}

const codeReplay = "publication-replay"

// Preflight finds what would stop or lose events on the side of PostgreSQL.
func Preflight(ctx context.Context, conn *pgx.Conn, names config.Outbox) (Findings, error) {
	state, err := Inspect(ctx, conn, names)
	if err != nil {
		return nil, err
	}
	return state.Check(names), nil
}

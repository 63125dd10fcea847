package provision

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// plugin is the output plugin of every slot that the forwarder reads.
const plugin = "pgoutput"

// ServerInfo is the server and our session.
type ServerInfo struct {
	Version          string    `json:"version"`        // such as "15.18 (Debian)"
	VersionNumber    int       `json:"version_number"` // such as 150018
	SystemIdentifier string    `json:"system_identifier"`
	Timeline         uint32    `json:"timeline"` // 0 on a standby
	Database         string    `json:"database"`
	Role             string    `json:"role"`
	WALLevel         string    `json:"wal_level"`
	InRecovery       bool      `json:"in_recovery"`
	SyncStandbyNames string    `json:"sync_standby_names"`
	Now              time.Time `json:"now"`
}

// ReadServer returns the server that answers.
func ReadServer(ctx context.Context, conn *pgx.Conn) (ServerInfo, error) {
	s, err := readOne[ServerInfo](ctx, conn, `SELECT jsonb_build_object('version', current_setting('server_version'),
		'version_number', current_setting('server_version_num')::int,
		'system_identifier', (SELECT system_identifier::text FROM pg_control_system()),
		'timeline', CASE WHEN pg_is_in_recovery() THEN 0 ELSE ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::bigint END,
		'database', current_database(), 'role', current_user, 'wal_level', current_setting('wal_level'), 'in_recovery', pg_is_in_recovery(),
		'now', clock_timestamp(), 'sync_standby_names', current_setting('synchronous_standby_names'))`)
	if err != nil {
		return ServerInfo{}, fmt.Errorf("read server settings: %w", err)
	}
	return *s, nil
}

// SlotInfo is a row of pg_replication_slots and what follows from it. Pointers are nil where the value is
// NULL or the server's version has no such column.
type SlotInfo struct {
	Name               string  `json:"name"`
	Exists             bool    `json:"exists"`
	Plugin             *string `json:"plugin"` // nil for a physical slot
	Database           *string `json:"database"`
	Temporary          bool    `json:"temporary"`
	TwoPhase           bool    `json:"two_phase"`
	Active             bool    `json:"active"`
	ActivePID          *int32  `json:"active_pid"`
	RestartLSN         *string `json:"restart_lsn"`
	ConfirmedFlushLSN  *string `json:"confirmed_flush_lsn"`
	WALStatus          *string `json:"wal_status"`
	SafeWALSize        *int64  `json:"safe_wal_size"`       // bytes until it may be lost
	Failover           *bool   `json:"failover"`            // 17+
	Synced             *bool   `json:"synced"`              // 17+
	InvalidationReason *string `json:"invalidation_reason"` // 17+
	LagBytes           *int64  `json:"lag_bytes"`           // WAL that is not confirmed
	RetainedBytes      *int64  `json:"retained_bytes"`      // WAL that the slot keeps on the server's disk
}

// Lost reports whether the WAL that the slot needs is gone.
func (s *SlotInfo) Lost() bool {
	return s.WALStatus != nil && *s.WALStatus == "lost" || s.InvalidationReason != nil || s.Plugin != nil && s.RestartLSN == nil
}

// ReadSlot returns a slot, or nil if this server has none of that name.
func ReadSlot(ctx context.Context, conn *pgx.Conn, name string) (*SlotInfo, error) {
	slot, err := readOne[SlotInfo](ctx, conn, `SELECT to_jsonb(s) || jsonb_build_object('name', slot_name, 'exists', true,
			'lag_bytes', pg_wal_lsn_diff(w.lsn, confirmed_flush_lsn)::bigint, 'retained_bytes', pg_wal_lsn_diff(w.lsn, restart_lsn)::bigint)
		FROM pg_replication_slots s, (SELECT CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() ELSE pg_current_wal_lsn() END) w(lsn)
		WHERE slot_name = $1`, name)
	if err != nil {
		return nil, fmt.Errorf("read slot %q: %w", name, err)
	}
	return slot, nil
}

// TableInfo is a table and what our role may do with it.
type TableInfo struct {
	Kind        string       `json:"kind"`     // pg_class.relkind
	Unlogged    *string      `json:"unlogged"` // the table, or one of its partitions, whose rows are not in the WAL
	Children    bool         `json:"children"` // by inheritance, not partitions
	Partitions  []string     `json:"partitions"`
	RowSecurity bool         `json:"row_security"` // policies hide rows from our role
	Rights      []string     `json:"rights"`       // such as SELECT
	Columns     []ColumnInfo `json:"columns"`
}

// ColumnInfo is a column of a table.
type ColumnInfo struct {
	Name      string `json:"name"`
	Type      string `json:"type"`
	Category  string `json:"category"`  // pg_type.typcategory
	Generated string `json:"generated"` // s is stored, v is virtual
}

func (t *TableInfo) allows(rights []string) bool {
	return !slices.ContainsFunc(rights, func(r string) bool { return !slices.Contains(t.Rights, r) })
}

// Column returns the column of that name, or nil.
func (t *TableInfo) Column(name string) *ColumnInfo {
	i := slices.IndexFunc(t.Columns, func(c ColumnInfo) bool { return c.Name == name })
	if i < 0 {
		return nil
	}
	return &t.Columns[i]
}

// ReadTable returns a table, or nil if there is none of exactly that name.
func ReadTable(ctx context.Context, conn *pgx.Conn, table decode.TableName) (*TableInfo, error) {
	t, err := readOne[TableInfo](ctx, conn, `SELECT jsonb_build_object('kind', c.relkind,
			'unlogged', (SELECT min(oid::regclass::text) FROM pg_class
				WHERE relpersistence = 'u' AND relkind = 'r' AND (oid = c.oid OR oid IN (SELECT relid FROM pg_partition_tree(c.oid)))),
			'children', c.relkind = 'r' AND EXISTS (SELECT FROM pg_inherits WHERE inhparent = c.oid),
			'partitions', (SELECT jsonb_agg(relid::regclass::text) FROM pg_partition_tree(c.oid) WHERE isleaf),
			'row_security', row_security_active(c.oid),
			'rights', (SELECT jsonb_agg(r) FROM unnest('{SELECT,INSERT,UPDATE,DELETE}'::text[]) r
				WHERE has_schema_privilege(c.relnamespace, 'USAGE') AND has_table_privilege(c.oid, r)),
			'columns', (SELECT jsonb_agg(jsonb_build_object('name', attname, 'type', format_type(atttypid, atttypmod),
					'category', typcategory, 'generated', attgenerated) ORDER BY attnum)
				FROM pg_attribute a JOIN pg_type y ON y.oid = atttypid WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped))
		FROM pg_class c WHERE c.relnamespace = to_regnamespace(quote_ident($1)) AND c.relname = $2`, table.Schema, table.Name)
	if err != nil {
		return nil, fmt.Errorf("read table %s: %w", table, err)
	}
	return t, nil
}

// ResolveTable returns the table that a name without schema means in psql: that of the first schema in the user's
// search_path which has it, else one to be created in the first schema.
func ResolveTable(ctx context.Context, conn *pgx.Conn, table decode.TableName) (decode.TableName, error) {
	if table.Schema != "" {
		return table, nil
	}
	err := pgx.BeginFunc(ctx, conn, func(tx pgx.Tx) error {
		if _, err := tx.Exec(ctx, "SELECT set_config('search_path', current_setting($1), true)", pg.UserSearchPath); err != nil {
			return err
		}
		return tx.QueryRow(ctx, `SELECT coalesce((SELECT nspname FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
			WHERE c.oid = to_regclass(quote_ident($1))),
			current_schema(), 'public')`, table.Name).Scan(&table.Schema)
	})
	if err != nil {
		return table, fmt.Errorf("look for table %s: %w", table, err)
	}
	return table, nil
}

// PublicationInfo is a publication and its tables.
type PublicationInfo struct {
	Name             string           `json:"name"`
	Owner            string           `json:"owner"`
	AllTables        bool             `json:"all_tables"`
	Publish          []string         `json:"publish"` // such as insert
	ViaPartitionRoot bool             `json:"publish_via_partition_root"`
	Tables           []PublishedTable `json:"tables"` // a partitioned table or its partitions, by ViaPartitionRoot
}

// PublishedTable is a table of a publication.
type PublishedTable struct {
	Name      string   `json:"name"`       // as SQL writes it
	Columns   []string `json:"columns"`    // nil before PostgreSQL 15
	RowFilter *string  `json:"row_filter"` // nil for all rows
}

// Find returns the entry of a table, or nil.
func (p *PublicationInfo) Find(table string) *PublishedTable {
	i := slices.IndexFunc(p.Tables, func(t PublishedTable) bool { return t.Name == table })
	if i < 0 {
		return nil
	}
	return &p.Tables[i]
}

// ReadPublication returns a publication, or nil if the database has none of that name.
func ReadPublication(ctx context.Context, conn *pgx.Conn, name string) (*PublicationInfo, error) {
	p, err := readOne[PublicationInfo](ctx, conn, `SELECT jsonb_build_object('name', pubname, 'owner', pg_get_userbyid(pubowner),
		'all_tables', puballtables,
			'publish', array_remove(ARRAY[CASE WHEN pubinsert THEN 'insert' END, CASE WHEN pubupdate THEN 'update' END,
				CASE WHEN pubdelete THEN 'delete' END, CASE WHEN pubtruncate THEN 'truncate' END], NULL),
			'publish_via_partition_root', pubviaroot,
			'tables', (SELECT jsonb_agg(jsonb_build_object('name', format('%I.%I', schemaname, tablename), 'columns',
				to_jsonb(t)->'attnames', 'row_filter', to_jsonb(t)->'rowfilter') ORDER BY 1)
				FROM pg_publication_tables t WHERE t.pubname = p.pubname))
		FROM pg_publication p WHERE pubname = $1`, name)
	if err != nil {
		return nil, fmt.Errorf("read publication %q: %w", name, err)
	}
	return p, nil
}

// readOne returns the single value of a query, or nil if it has no row.
func readOne[T any](ctx context.Context, conn *pgx.Conn, sql string, args ...any) (*T, error) {
	value := new(T)
	err := conn.QueryRow(ctx, sql, args...).Scan(value)
	if errors.Is(err, pgx.ErrNoRows) {
		return nil, nil // the callers say so
	}
	return value, err
}

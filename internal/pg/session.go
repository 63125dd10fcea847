package pg

import (
	"context"
	"fmt"

	"github.com/jackc/pgx/v5/pgconn"
)

// UserSearchPath names the setting that preserves the search_path of the role, database or URL.
// The effective search_path is pg_catalog, so that no other role can shadow a function or operator.
const UserSearchPath = "outbox_cdc.search_path"

// startupSettings are sent in the startup packet, which overrides role and database defaults.
var startupSettings = map[string]string{
	// Values are published in their text format, so that format must not vary.
	"client_encoding":    "UTF8",
	"datestyle":          "ISO, YMD",
	"intervalstyle":      "postgres",
	"timezone":           "UTC",
	"bytea_output":       "hex",
	"extra_float_digits": "1",

	"standard_conforming_strings":   "on",
	"client_min_messages":           "warning",
	"default_transaction_read_only": "off",

	// Each statement of a transaction must see what has been committed before it.
	"default_transaction_isolation": "read committed",

	// A commit waits for the disk, but not for a synchronous standby server, which may be down. Even
	// creating a temporary table would hang otherwise.
	"synchronous_commit": "local",

	// A row-level security policy must raise an error instead of hiding rows.
	"row_security": "off",

	// Statements are bounded by their contexts instead.
	"statement_timeout":                   "0",
	"lock_timeout":                        "0",
	"idle_in_transaction_session_timeout": "0",
	"idle_session_timeout":                "0",

	// The server releases the locks of an unreachable client after 35 seconds.
	"tcp_keepalives_idle":     "15",
	"tcp_keepalives_interval": "5",
	"tcp_keepalives_count":    "4",
}

// restrictSearchPathSQL runs under the user's search_path, so every name in it is qualified.
const restrictSearchPathSQL = `
	SELECT pg_catalog.set_config('outbox_cdc.search_path', pg_catalog.current_setting('search_path'), false),
	       pg_catalog.set_config('search_path', 'pg_catalog', false);`

// disableJITSQL is needed because compiling a statement can take a second. The planner overestimates ours, whose
// subqueries seldom run and whose tables often have no statistics.
const disableJITSQL = `SET jit = off;`

const disableTransactionTimeoutSQL = `SET transaction_timeout = 0;`

// rawBytesSQL is for an SQL_ASCII database, whose text may be invalid UTF-8. The server would refuse to send such a
// value to a UTF-8 client, so that one row would fail a whole statement, or end a replication stream.
const rawBytesSQL = `SET client_encoding = 'SQL_ASCII';`

// configureSession applies, in one round trip, the settings that cannot be in the startup packet.
func configureSession(ctx context.Context, conn *pgconn.PgConn) error {
	script := restrictSearchPathSQL + disableJITSQL
	if supportsTransactionTimeout(conn) {
		script += disableTransactionTimeoutSQL
	}
	if conn.ParameterStatus("server_encoding") == "SQL_ASCII" {
		script += rawBytesSQL
	}

	if _, err := conn.Exec(ctx, script).ReadAll(); err != nil {
		return fmt.Errorf("set up session: %w", err)
	}

	return nil
}

func supportsTransactionTimeout(conn *pgconn.PgConn) bool {
	var major int
	_, err := fmt.Sscanf(conn.ParameterStatus("server_version"), "%d", &major)

	return err == nil && major >= 17
}

package pg

import (
	"context"
	"fmt"
	"strconv"
	"strings"

	"github.com/jackc/pgx/v5/pgconn"
)

// These statements run under the user's search_path, so every name in them is qualified.
const (
	backendPIDSQL = `SELECT pg_catalog.pg_backend_pid()`

	// startupNameSQL returns the application_name of the startup packet that began the session.
	startupNameSQL = `
		SELECT setting
		FROM pg_catalog.pg_settings
		WHERE name OPERATOR(pg_catalog.=) 'application_name' AND source OPERATOR(pg_catalog.=) 'client'`
)

// rejectPooler returns [ErrPooler] unless the session belongs to this connection alone. A pooler
// answers the handshake itself and invents a process ID, whereas a TCP proxy relays the server's.
func rejectPooler(ctx context.Context, conn *pgconn.PgConn, backendPID uint32, applicationName string) error {
	if backendPID == conn.PID() {
		return nil
	}

	// Some providers' proxies invent a process ID too, in order to route cancel requests. Unlike a
	// pooler, they begin a session with each client's own name, which the server may truncate.
	startupName, err := queryText(ctx, conn, startupNameSQL)
	if err != nil {
		return fmt.Errorf("read application_name: %w", err)
	}
	if startupName != "" && strings.HasPrefix(applicationName, startupName) {
		return nil
	}

	return PoolerError(ErrPooler)
}

// BackendPID returns the ID of the server process. Behind a proxy, it may differ from conn.PID.
func BackendPID(ctx context.Context, conn *pgconn.PgConn) (uint32, error) {
	text, err := queryText(ctx, conn, backendPIDSQL)
	if err != nil {
		return 0, fmt.Errorf("read process ID: %w", err)
	}

	pid, err := strconv.ParseUint(text, 10, 32)
	if err != nil {
		return 0, fmt.Errorf("read process ID: %w", err)
	}

	return uint32(pid), nil
}

// queryText returns the first value of a query, or "" if there is no row. It uses the simple
// protocol, which is the only one that a replication connection accepts.
func queryText(ctx context.Context, conn *pgconn.PgConn, sql string) (string, error) {
	results, err := conn.Exec(ctx, sql).ReadAll()
	if err != nil {
		return "", err
	}
	if len(results) == 0 || len(results[0].Rows) == 0 {
		return "", nil
	}

	return string(results[0].Rows[0][0]), nil
}

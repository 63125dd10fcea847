package pg

import (
	"context"
	"fmt"
	"net"

	"github.com/jackc/pgx/v5/pgconn"
)

const serverAddressSQL = `SELECT host(inet_server_addr()), inet_server_port()`

// ServerAddress returns the host:port on which the server accepted a connection. Unlike the address
// that was dialed, it identifies the server behind a proxy. A server that was reached through a
// Unix socket has no such address, so the dialed one is returned.
func ServerAddress(ctx context.Context, conn *pgconn.PgConn) (string, error) {
	results, err := conn.Exec(ctx, serverAddressSQL).ReadAll()
	if err != nil {
		return "", fmt.Errorf("read server address: %w", err)
	}

	row := results[0].Rows[0]
	if row[0] == nil {
		return conn.Conn().RemoteAddr().String(), nil
	}

	return net.JoinHostPort(string(row[0]), string(row[1])), nil
}

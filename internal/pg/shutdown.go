package pg

import (
	"context"
	"net"
	"time"

	"github.com/jackc/pgerrcode"
	"github.com/jackc/pgx/v5"
)

const shutdownProbeTimeout = 2 * time.Second

// IsShuttingDown reports whether the server at the remote address of an earlier connection refuses new ones
// because it is stopping, or starting again. The error of a connection to several hosts may be that of any of
// them, so this asks that server alone. It blocks for at most two seconds.
func (p *Pool) IsShuttingDown(ctx context.Context, remoteAddress string) bool {
	ctx, cancel := context.WithTimeout(ctx, shutdownProbeTimeout)
	defer cancel()

	onlyThatServer := func(connConfig *pgx.ConnConfig) error {
		dial := connConfig.DialFunc

		connConfig.DialFunc = func(ctx context.Context, network, address string) (net.Conn, error) {
			if address != remoteAddress {
				return nil, errNotTried
			}

			return dial(ctx, network, address)
		}

		return nil
	}

	conn, err := Connect(ctx, p.Target, p.applicationName(), onlyThatServer)
	if err == nil {
		conn.Release(ctx)
	}

	return SQLState(err) == pgerrcode.CannotConnectNow
}

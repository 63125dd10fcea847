package pg

import (
	"context"
	"fmt"
	"net"
	"slices"
	"strconv"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
)

// ConnectHost is like [Connect], but connects to one of [Config.Addresses], even if that server
// does not accept writes.
func ConnectHost(ctx context.Context, cfg Config, address, applicationName string) (*pgx.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, connectTimeout)
	defer cancel()

	connConfig, err := cfg.sqlConfig(ctx, applicationName)
	if err != nil {
		return nil, err
	}

	// A host has several attempts if TLS is optional.
	first := &pgconn.FallbackConfig{Host: connConfig.Host, Port: connConfig.Port, TLSConfig: connConfig.TLSConfig}
	attempts := slices.Insert(connConfig.Fallbacks, 0, first)
	attempts = slices.DeleteFunc(attempts, func(attempt *pgconn.FallbackConfig) bool {
		return net.JoinHostPort(attempt.Host, strconv.Itoa(int(attempt.Port))) != address
	})

	if len(attempts) == 0 {
		return nil, &ConnectError{Err: fmt.Errorf("the connection string does not list %s", address)}
	}

	connConfig.Host = attempts[0].Host
	connConfig.Port = attempts[0].Port
	connConfig.TLSConfig = attempts[0].TLSConfig
	connConfig.Fallbacks = attempts[1:]
	connConfig.ValidateConnect = nil

	conn, err := pgx.ConnectConfig(ctx, connConfig)
	if err != nil {
		return nil, newConnectError(err)
	}

	return conn, nil
}

package pg

import (
	"context"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
)

const (
	maxPoolConns    = 4
	poolIdleTimeout = 10 * time.Second
)

// Pool is a small pool for a forwarder's own bookkeeping, which connects on demand. Its commits do
// not wait for synchronous standby servers, so that delivery continues without them.
type Pool struct {
	*pgxpool.Pool

	Target          Config
	ApplicationName string
}

// NewPool returns a pool whose connections are configured like those of [Connect].
func NewPool(ctx context.Context, cfg Config, applicationName string) (*Pool, error) {
	poolConfig, err := pgxpool.ParseConfig(cfg.URL)
	if err != nil {
		return nil, invalidURLError{safeParseError(err)}
	}

	poolConfig.MinConns = 0
	poolConfig.MaxConns = maxPoolConns
	poolConfig.MaxConnIdleTime = poolIdleTimeout
	poolConfig.HealthCheckPeriod = poolIdleTimeout

	poolConfig.BeforeConnect = func(ctx context.Context, connConfig *pgx.ConnConfig) error {
		// The pool detaches this context from that of its caller.
		ctx, cancel := context.WithTimeout(ctx, connectTimeout)
		defer cancel()

		fresh, err := cfg.configure(ctx, applicationName)
		if err != nil {
			return err
		}

		*connConfig = *fresh
		connConfig.RuntimeParams["synchronous_commit"] = "local"

		// A frozen process must not keep the next leader waiting for its locks.
		connConfig.RuntimeParams["idle_in_transaction_session_timeout"] = "10s"

		return nil
	}

	pool, err := pgxpool.NewWithConfig(ctx, poolConfig)
	if err != nil {
		return nil, err
	}

	return &Pool{Pool: pool, Target: cfg, ApplicationName: applicationName}, nil
}

// Shared runs work on a pooled connection, whose session state it must not change.
func (p *Pool) Shared(ctx context.Context, work func(*Conn) error) error {
	return p.AcquireFunc(ctx, func(conn *pgxpool.Conn) error {
		return work(&Conn{Conn: conn.Conn(), Target: p.Target, ApplicationName: p.ApplicationName})
	})
}

// Dedicated runs work on a connection of its own, outside the pool.
func (p *Pool) Dedicated(ctx context.Context, work func(*Conn) error) error {
	conn, err := Connect(ctx, p.Target, p.ApplicationName)
	if err != nil {
		return err
	}
	defer conn.Release(ctx)

	return work(conn)
}

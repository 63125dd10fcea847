package pg

import (
	"context"
	"sync/atomic"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/outbox-cdc/outbox-cdc/internal/envtext"
)

const (
	// maxPoolConns leaves a connection for polling pg_stat_replication while the pool's other users wait for locks.
	maxPoolConns    = 5
	poolIdleTimeout = 10 * time.Second

	// pingAfter exceeds the intervals at which an idle forwarder uses its connection, so that it sends no pings.
	pingAfter = 8 * time.Second
)

// Pool is a small pool for a forwarder's bookkeeping and for the status, which connects on demand.
type Pool struct {
	*pgxpool.Pool

	Target          Config
	applicationName func() string

	// pinned is the start time of the only server that connections may go to, or nil.
	pinned atomic.Pointer[time.Time]
}

// NewPool returns a pool whose connections are configured like those of [Connect]. It calls applicationName
// for each of them, possibly concurrently.
func NewPool(ctx context.Context, cfg Config, applicationName func() string) (*Pool, error) {
	poolConfig, err := pgxpool.ParseConfig(envtext.Trim(cfg.URL))
	if err != nil {
		return nil, invalidURLError{safeParseError(err)}
	}

	p := &Pool{Target: cfg, applicationName: applicationName}

	poolConfig.MinConns = 0
	poolConfig.MaxConns = maxPoolConns
	poolConfig.MaxConnIdleTime = poolIdleTimeout
	poolConfig.HealthCheckPeriod = poolIdleTimeout
	poolConfig.ShouldPing = func(_ context.Context, conn pgxpool.ShouldPingParams) bool { return conn.IdleDuration > pingAfter }

	// A failed connection keeps its place in the pool while pgx waits for the server to close it. Those to a frozen
	// primary would leave no room for connections to the new one. The idle connections have probably failed too.
	poolConfig.BeforeClose = func(conn *pgx.Conn) {
		if conn.IsClosed() {
			_ = conn.PgConn().Conn().Close() // The socket may be closed already.

			p.Reset()
		}
	}

	poolConfig.BeforeConnect = func(ctx context.Context, connConfig *pgx.ConnConfig) error {
		// The pool detaches this context from that of its caller.
		ctx, cancel := context.WithTimeout(ctx, connectTimeout)
		defer cancel()

		fresh, err := cfg.configure(ctx, applicationName(), p.requirePinned)
		if err != nil {
			return err
		}

		*connConfig = *fresh

		// A frozen process must not keep the next leader waiting for its locks.
		connConfig.RuntimeParams["idle_in_transaction_session_timeout"] = "10s"

		return nil
	}

	if p.Pool, err = pgxpool.NewWithConfig(ctx, poolConfig); err != nil {
		return nil, err
	}

	return p, nil
}

// Close closes the connections. It waits for at most a second, because pgx takes much longer to close
// a connection to an unresponsive server.
func (p *Pool) Close() {
	closed := make(chan struct{})

	go func() {
		p.Pool.Close()
		close(closed)
	}()

	select {
	case <-closed:
	case <-time.After(time.Second):
	}
}

// Shared runs work on a pooled connection, whose session state it must not change. If none can be
// opened, it fails like [Connect].
func (p *Pool) Shared(ctx context.Context, work func(*Conn) error) error {
	conn, err := p.Acquire(ctx)
	if err != nil {
		return p.Target.explainMissingURL(Explain(err))
	}
	defer conn.Release()

	return work(&Conn{Conn: conn.Conn(), Target: p.Target, ApplicationName: p.applicationName(), options: []Option{p.requirePinned}})
}

// Dedicated runs work on a connection of its own, outside the pool.
func (p *Pool) Dedicated(ctx context.Context, work func(*Conn) error) error {
	conn, err := Connect(ctx, p.Target, p.applicationName(), p.requirePinned)
	if err != nil {
		return err
	}
	defer conn.Release(ctx)

	return work(conn)
}

package pg

import (
	"context"
	"errors"
	"fmt"
	"net"
	"sync/atomic"
	"time"

	"github.com/jackc/pgerrcode"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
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

// ErrOtherServer means that a connection of a pinned [Pool] has found another primary than the pinned one.
var ErrOtherServer = errors.New("not the server that the replication connection has reached")

// errNotTried is the cause for a host that a connection leaves out on purpose.
var errNotTried = errors.New("not tried")

// Pin restricts the pool to one server until [Pool.Unpin], and closes the connections that the pool has. The
// server is identified by its [StartTime], because a proxy or a virtual IP address may lead to another one at any time.
//
// A leader needs this. If it read the slot of the former primary and the tables of the new one, it would
// take the rows that are missing on the new primary for deleted.
func (p *Pool) Pin(startedAt time.Time) {
	p.pinned.Store(&startedAt)
	p.Reset()
}

// Unpin lets new connections go to whichever server accepts writes.
func (p *Pool) Unpin() {
	p.pinned.Store(nil)
}

// requirePinned is the [Option] of all connections that the pool opens.
func (p *Pool) requirePinned(connConfig *pgx.ConnConfig) error {
	pinned := p.pinned.Load()
	if pinned == nil {
		return nil
	}

	acceptsWrites := connConfig.ValidateConnect
	dial := connConfig.DialFunc

	// The pinned server is the last good host, so another one is tried only after it has failed. If that one
	// is a primary, waiting for the remaining hosts would only delay the failover.
	var hasFoundOther atomic.Bool

	connConfig.DialFunc = func(ctx context.Context, network, address string) (net.Conn, error) {
		if hasFoundOther.Load() {
			return nil, errNotTried
		}

		return dial(ctx, network, address)
	}

	connConfig.ValidateConnect = func(ctx context.Context, conn *pgconn.PgConn) error {
		if acceptsWrites != nil {
			if err := acceptsWrites(ctx, conn); err != nil {
				return err
			}
		}

		startedAt, err := StartTime(ctx, conn)
		if err != nil {
			return err
		}
		if !startedAt.Equal(*pinned) {
			hasFoundOther.Store(true)

			return ErrOtherServer
		}

		return nil
	}

	return nil
}

// StartTime returns pg_postmaster_start_time(), which tells a server from any other, and from itself after a restart.
func StartTime(ctx context.Context, conn *pgconn.PgConn) (time.Time, error) {
	text, err := queryText(ctx, conn, "SELECT pg_catalog.pg_postmaster_start_time()")
	if err != nil {
		return time.Time{}, fmt.Errorf("read the server's start time: %w", err)
	}

	return time.Parse(time.DateTime+"-07", text)
}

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

package pg

import (
	"context"
	"maps"
	"net"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgconn/ctxwatch"
	"github.com/jackc/pgx/v5/pgxpool"
)

const (
	// connectTimeout applies to all hosts together. hostTimeout applies to each one, so that an
	// unreachable primary leaves time to try the next host.
	connectTimeout = 15 * time.Second
	hostTimeout    = 5 * time.Second

	// cancelTimeout is how long the server may take to act on a cancel request.
	cancelTimeout = 3 * time.Second

	keepaliveInterval = 15 * time.Second

	maxPoolConns    = 4
	poolIdleTimeout = 10 * time.Second
)

// Connect opens an SQL connection, blocking for at most 15 seconds. Of several hosts, it chooses
// the one that accepts writes. It returns the errors of [Config.Validate], or a [*ConnectError].
//
// Canceling the context of a statement also cancels the statement on the server.
func Connect(ctx context.Context, cfg Config, applicationName string) (*pgx.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, connectTimeout)
	defer cancel()

	connConfig, err := cfg.sqlConfig(ctx, applicationName)
	if err != nil {
		return nil, err
	}

	conn, err := pgx.ConnectConfig(ctx, connConfig)
	if err != nil {
		return nil, newConnectError(err)
	}

	rememberConfig(conn, cfg)

	return conn, nil
}

// ConnectReplication is like [Connect], but opens a logical replication connection. It calls
// buildFrontend for each attempt, of which the last is the one that succeeded.
func ConnectReplication(
	ctx context.Context, cfg Config, applicationName string, buildFrontend pgconn.BuildFrontendFunc,
) (*pgconn.PgConn, error) {
	ctx, cancel := context.WithTimeout(ctx, connectTimeout)
	defer cancel()

	connConfig, err := cfg.baseConfig(ctx, applicationName)
	if err != nil {
		return nil, err
	}

	connConfig.RuntimeParams["replication"] = "database"
	connConfig.BuildFrontend = buildFrontend

	conn, err := pgconn.ConnectConfig(ctx, &connConfig.Config)
	if err != nil {
		return nil, newConnectError(err)
	}

	return conn, nil
}

// NewPool returns a small pool for a forwarder's own bookkeeping, which connects on demand. Its
// commits do not wait for synchronous standby servers, so that delivery continues without them.
func NewPool(ctx context.Context, cfg Config, applicationName string) (*pgxpool.Pool, error) {
	poolConfig, err := pgxpool.ParseConfig(cfg.URL)
	if err != nil {
		return nil, safeParseError(err)
	}

	poolConfig.MinConns = 0
	poolConfig.MaxConns = maxPoolConns
	poolConfig.MaxConnIdleTime = poolIdleTimeout
	poolConfig.HealthCheckPeriod = poolIdleTimeout

	// Parse the URL for each connection, so that password and certificate files are reloaded.
	poolConfig.BeforeConnect = func(ctx context.Context, connConfig *pgx.ConnConfig) error {
		// The pool detaches this context from that of its caller.
		ctx, cancel := context.WithTimeout(ctx, connectTimeout)
		defer cancel()

		parsed, err := cfg.sqlConfig(ctx, applicationName)
		if err != nil {
			return err
		}

		*connConfig = *parsed
		connConfig.RuntimeParams["synchronous_commit"] = "local"

		// A frozen process must not keep the next leader waiting for its locks.
		connConfig.RuntimeParams["idle_in_transaction_session_timeout"] = "10s"

		return nil
	}

	poolConfig.AfterConnect = func(_ context.Context, conn *pgx.Conn) error {
		rememberConfig(conn, cfg)
		return nil
	}

	return pgxpool.NewWithConfig(ctx, poolConfig)
}

// sqlConfig returns the configuration of an SQL connection.
func (c Config) sqlConfig(ctx context.Context, applicationName string) (*pgx.ConnConfig, error) {
	connConfig, err := c.baseConfig(ctx, applicationName)
	if err != nil {
		return nil, err
	}

	connConfig.DefaultQueryExecMode = pgx.QueryExecModeExec
	connConfig.BuildContextWatcherHandler = func(conn *pgconn.PgConn) ctxwatch.Handler {
		return &pgconn.CancelRequestContextWatcherHandler{Conn: conn, DeadlineDelay: cancelTimeout}
	}

	return connConfig, nil
}

// baseConfig returns the configuration that SQL and replication connections share.
func (c Config) baseConfig(ctx context.Context, applicationName string) (*pgx.ConnConfig, error) {
	connConfig, err := c.load(ctx)
	if err != nil {
		return nil, err
	}

	maps.Copy(connConfig.RuntimeParams, startupSettings)
	connConfig.RuntimeParams["application_name"] = applicationName
	connConfig.AfterConnect = func(ctx context.Context, conn *pgconn.PgConn) error {
		// A pooler would pass our settings on to the application's next transaction.
		if err := rejectPooler(ctx, conn, applicationName); err != nil {
			return err
		}

		return configureSession(ctx, conn)
	}

	hasSeveralHosts := len(addresses(connConfig)) > 1
	if hasSeveralHosts && connConfig.ValidateConnect == nil {
		connConfig.ValidateConnect = pgconn.ValidateConnectTargetSessionAttrsReadWrite
	}

	if connConfig.ConnectTimeout == 0 {
		connConfig.ConnectTimeout = hostTimeout
	}

	connConfig.DialFunc = c.DialFunc
	if c.DialFunc == nil {
		dialer := &net.Dialer{KeepAlive: keepaliveInterval, Timeout: connectTimeout}
		connConfig.DialFunc = dialer.DialContext
	}

	return connConfig, nil
}

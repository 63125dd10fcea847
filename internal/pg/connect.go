package pg

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"net"
	"slices"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgconn/ctxwatch"
)

const (
	// connectTimeout applies to all hosts together. hostTimeout applies to each one, so that an
	// unreachable primary leaves time to try the next host.
	connectTimeout = 15 * time.Second
	hostTimeout    = 5 * time.Second

	// cancelTimeout is how long the server may take to act on a cancel request.
	cancelTimeout = 3 * time.Second

	keepaliveInterval = 15 * time.Second
)

// Conn is an SQL connection, together with what it takes to open another one like it.
type Conn struct {
	*pgx.Conn

	Target          Config
	ApplicationName string

	options []Option
}

// Option adjusts the configuration of one connection.
type Option func(*pgx.ConnConfig) error

// Connect opens a connection, blocking for at most 15 seconds. Of several hosts, it chooses the one
// that accepts writes, and begins with the one that has last done so. It returns the errors of [Config.Validate], or a [*ConnectError].
//
// Canceling the context of a statement also cancels the statement on the server. If the server stops
// responding, a statement fails after about 13 seconds, and may have been committed nevertheless.
func Connect(ctx context.Context, cfg Config, applicationName string, options ...Option) (*Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, connectTimeout)
	defer cancel()

	connConfig, err := cfg.configure(ctx, applicationName, options...)
	if err != nil {
		return nil, err
	}

	conn, err := pgx.ConnectConfig(ctx, connConfig)
	if err != nil {
		return nil, cfg.explainMissingURL(newConnectError(err))
	}

	return &Conn{Conn: conn, Target: cfg, ApplicationName: applicationName, options: options}, nil
}

// Another opens an additional connection with the options of c and the current credentials. It
// shares no session state with c.
func (c *Conn) Another(ctx context.Context, options ...Option) (*Conn, error) {
	return Connect(ctx, c.Target, c.ApplicationName, slices.Concat(c.options, options)...)
}

// Release closes a connection that has nothing left to commit, even if its work was canceled.
func (c *Conn) Release(ctx context.Context) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), cancelTimeout)
	defer cancel()

	_ = c.Close(ctx) // The socket is closed either way.
}

// Replication makes a logical replication connection. buildFrontend is called for each attempt, of
// which the last is the one that has succeeded.
func Replication(buildFrontend pgconn.BuildFrontendFunc) Option {
	return func(connConfig *pgx.ConnConfig) error {
		connConfig.RuntimeParams["replication"] = "database"
		connConfig.BuildFrontend = buildFrontend

		// A canceled context must end the wait at once, and a WAL sender runs no long statements.
		connConfig.BuildContextWatcherHandler = func(conn *pgconn.PgConn) ctxwatch.Handler {
			return &pgconn.DeadlineContextWatcherHandler{Conn: conn.Conn()}
		}

		return nil
	}
}

// AsProducer leaves synchronous_commit as the server has it, so that commits are as durable as an application's.
func AsProducer(connConfig *pgx.ConnConfig) error {
	delete(connConfig.RuntimeParams, "synchronous_commit")

	return nil
}

// Host selects one of [Config.Addresses], even if that server does not accept writes.
func Host(address string) Option {
	return func(connConfig *pgx.ConnConfig) error {
		attempts := slices.DeleteFunc(attemptsOf(connConfig), func(attempt *pgconn.FallbackConfig) bool {
			return addressOf(attempt) != address
		})

		if len(attempts) == 0 {
			return &ConnectError{Err: fmt.Errorf("the connection string does not list %s", address)}
		}

		setAttempts(connConfig, attempts)
		connConfig.ValidateConnect = nil

		return nil
	}
}

// configure returns the configuration of one new connection, and must be called again for the next.
func (c Config) configure(ctx context.Context, applicationName string, options ...Option) (*pgx.ConnConfig, error) {
	connConfig, err := c.baseConfig(ctx, applicationName)
	if err != nil {
		return nil, err
	}

	connConfig.BuildContextWatcherHandler = func(conn *pgconn.PgConn) ctxwatch.Handler {
		return &pgconn.CancelRequestContextWatcherHandler{Conn: conn, DeadlineDelay: cancelTimeout}
	}

	for _, option := range options {
		if err := option(connConfig); err != nil {
			return nil, err
		}
	}

	routes := recordRoute(connConfig)
	if hasChoice := len(addresses(connConfig)) > 1; hasChoice {
		preferLastGoodHost(connConfig, routes)
	}

	dog := new(watchdog)
	connConfig.BuildFrontend = dog.watch(connConfig.BuildFrontend)
	connConfig.DialFunc = dog.limitCancelRequests(connConfig.DialFunc)

	connConfig.AfterConnect = func(ctx context.Context, conn *pgconn.PgConn) error {
		// A pool detaches this context from that of its caller.
		ctx, cancel := context.WithTimeout(ctx, connectTimeout)
		defer cancel()

		pid, err := BackendPID(ctx, conn)
		if err != nil {
			return err
		}

		// A pooler would pass our settings on to the application's next transaction.
		if err := rejectPooler(ctx, conn, pid, applicationName); err != nil {
			return err
		}

		dog.start(watchedSession{target: c, route: routes.current(), pid: pid})

		return configureSession(ctx, conn)
	}

	return connConfig, nil
}

// baseConfig returns what it takes to log in. It parses the connection string anew, which rereads password
// files and certificates. Parts of two results must never be combined: pgx ties a client certificate to the
// configuration that it was parsed into.
func (c Config) baseConfig(ctx context.Context, applicationName string) (*pgx.ConnConfig, error) {
	connConfig, err := c.parse()
	if err != nil {
		return nil, err
	}

	if c.Password != nil {
		password, err := c.Password(ctx)
		if err != nil {
			return nil, &ConnectError{Err: fmt.Errorf("get password: %w", err)}
		}
		connConfig.Password = cmp.Or(password, connConfig.Password)
	}

	maps.Copy(connConfig.RuntimeParams, startupSettings)
	connConfig.RuntimeParams["application_name"] = applicationName
	connConfig.DefaultQueryExecMode = pgx.QueryExecModeExec

	hasSeveralHosts := len(addresses(connConfig)) > 1
	if hasSeveralHosts && connConfig.ValidateConnect == nil {
		connConfig.ValidateConnect = pgconn.ValidateConnectTargetSessionAttrsReadWrite
	}

	if connConfig.ConnectTimeout == 0 {
		connConfig.ConnectTimeout = hostTimeout
	}

	// A longer connect_timeout in the URL would use up the time for the other hosts.
	maxTimeout := connectTimeout
	if hasSeveralHosts {
		maxTimeout = hostTimeout
	}
	connConfig.ConnectTimeout = min(connConfig.ConnectTimeout, maxTimeout)

	connConfig.DialFunc = c.DialFunc
	if c.DialFunc == nil {
		dialer := &net.Dialer{KeepAlive: keepaliveInterval, Timeout: connectTimeout}
		connConfig.DialFunc = dialer.DialContext
	}

	return connConfig, nil
}

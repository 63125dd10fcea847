package pg

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"net"
	"slices"
	"strconv"
	"strings"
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

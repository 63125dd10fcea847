package replication

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"net"
	"slices"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgconn/ctxwatch"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/outbox-cdc/outbox-cdc/internal/dial"
)

const (
	connectTimeout = 15 * time.Second // for all hosts together
	hostTimeout    = 5 * time.Second  // for each host: a primary that has vanished must leave time for the next one
	cancelTimeout  = 3 * time.Second  // for the answer to a cancelled statement
	closeTimeout   = 2 * time.Second

	poolIdleTimeout = 10 * time.Second
)

// sessionSettings are those of every connection. Some defaults of roles and databases change values
// without a word, others end long work. The startup packet wins over them.
var sessionSettings = map[string]string{
	"client_encoding":             "UTF8",
	"datestyle":                   "ISO, YMD",
	"intervalstyle":               "postgres",
	"timezone":                    "UTC",
	"bytea_output":                "hex",
	"extra_float_digits":          "1",
	"standard_conforming_strings": "on",
	"client_min_messages":         "warning",

	"row_security":                        "off", // an error instead of missing rows
	"default_transaction_read_only":       "off",
	"statement_timeout":                   "0", // a context bounds each statement
	"lock_timeout":                        "0",
	"idle_in_transaction_session_timeout": "0",
	"idle_session_timeout":                "0",

	"tcp_keepalives_idle":     "15",
	"tcp_keepalives_interval": "5",
	"tcp_keepalives_count":    "4",
}

// UserSearchPath is the setting that keeps the search_path of the role, database or URL. The search_path
// itself is pg_catalog on our connections.
const UserSearchPath = "outbox_cdc.search_path"

const (
	setSearchPath = "SELECT pg_catalog.set_config('" + UserSearchPath + "', pg_catalog.current_setting('search_path'), false), " +
		"pg_catalog.set_config('search_path', 'pg_catalog', false)"
	setTransactionTimeout = ", pg_catalog.set_config('transaction_timeout', '0', false)"
)

// finishSettings sets what cannot be in the startup packet: servers before 17 refuse transaction_timeout there.
func finishSettings(ctx context.Context, pg *pgconn.PgConn) error {
	sql := setSearchPath
	var major int
	if _, err := fmt.Sscanf(pg.ParameterStatus("server_version"), "%d", &major); err == nil && major >= 17 {
		sql += setTransactionTimeout
	}
	if _, err := pg.Exec(ctx, sql).ReadAll(); err != nil {
		return fmt.Errorf("set up session: %w", err)
	}
	return nil
}

// OpenSQL opens an ordinary SQL connection. It blocks until the server has answered, ctx ends or 15 s have
// passed. Of several hosts it takes the one that accepts writes. When the context of a later call ends, the
// statement is cancelled on the server too.
func OpenSQL(ctx context.Context, databaseURL, applicationName string) (*pgx.Conn, error) {
	cfg, err := parseSQLConfig(databaseURL, applicationName)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, connectTimeout)
	defer cancel()
	conn, err := pgx.ConnectConfig(ctx, cfg)
	if err != nil {
		return nil, connectError(err)
	}
	return conn, nil
}

// NewPool returns a small pool for a forwarder's own bookkeeping. It connects on demand, as OpenSQL
// does. Its commits do not wait for synchronous standbys, so that delivery continues without them.
func NewPool(ctx context.Context, databaseURL, applicationName string) (*pgxpool.Pool, error) {
	cfg, err := pgxpool.ParseConfig(databaseURL)
	if err != nil {
		return nil, errInvalidURL
	}

	cfg.MinConns = 0
	cfg.MaxConns = 4
	cfg.MaxConnIdleTime = poolIdleTimeout
	cfg.HealthCheckPeriod = poolIdleTimeout

	// Parse the URL for each connection, so that password and certificate files are read again.
	cfg.BeforeConnect = func(_ context.Context, connConfig *pgx.ConnConfig) error {
		parsed, err := parseSQLConfig(databaseURL, applicationName)
		if err != nil {
			return err
		}

		parsed.RuntimeParams["synchronous_commit"] = "local"

		// A frozen process must not keep the next leader waiting for its locks.
		parsed.RuntimeParams["idle_in_transaction_session_timeout"] = "10s"
		*connConfig = *parsed

		return nil
	}

	return pgxpool.NewWithConfig(ctx, cfg)
}

func parseSQLConfig(databaseURL, applicationName string) (*pgx.ConnConfig, error) {
	cfg, err := parseConfig(databaseURL, applicationName)
	if err != nil {
		return nil, err
	}

	cfg.DefaultQueryExecMode = pgx.QueryExecModeExec
	cfg.BuildContextWatcherHandler = func(pg *pgconn.PgConn) ctxwatch.Handler {
		return &pgconn.CancelRequestContextWatcherHandler{Conn: pg, DeadlineDelay: cancelTimeout}
	}

	return cfg, nil
}

// errInvalidURL replaces the parser's error, which may contain the password.
var errInvalidURL = &hintedError{errors.New("database URL: not a valid connection string"), "write postgres://USER@HOST:5432/DATABASE"}

// parseConfig returns the configuration that all connections share.
func parseConfig(databaseURL, applicationName string) (*pgx.ConnConfig, error) {
	cfg, err := pgx.ParseConfig(databaseURL)
	if err != nil {
		return nil, errInvalidURL
	}
	if err := keepOwnOptions(cfg.RuntimeParams); err != nil {
		return nil, err
	}
	maps.Copy(cfg.RuntimeParams, sessionSettings)
	cfg.RuntimeParams["application_name"] = applicationName
	otherHost := func(f *pgconn.FallbackConfig) bool { return f.Host != cfg.Host || f.Port != cfg.Port }
	if cfg.ValidateConnect == nil && slices.ContainsFunc(cfg.Fallbacks, otherHost) {
		cfg.ValidateConnect = pgconn.ValidateConnectTargetSessionAttrsReadWrite
	}
	cfg.AfterConnect, cfg.ConnectTimeout = finishSettings, cmp.Or(cfg.ConnectTimeout, hostTimeout)
	dialer := &net.Dialer{KeepAlive: 15 * time.Second, Timeout: connectTimeout}
	cfg.DialFunc = func(ctx context.Context, network, address string) (net.Conn, error) {
		return dial.Context(ctx, dialer, dial.ViaPostgres, network, address)
	}
	return cfg, nil
}

// keepOwnOptions removes the options of other programs that share the URL. pgx takes them for settings of the
// server. An option that makes a connection safer, and that pgx does not know, is an error.
func keepOwnOptions(params map[string]string) error {
	for name, value := range params {
		safety := strings.HasPrefix(name, "ssl") || strings.HasPrefix(name, "gss") || strings.HasPrefix(name, "require")
		switch {
		case name == "options" || name == "search_path":
		case safety && value != "0" && value != "disable" && value != "prefer":
			return &hintedError{fmt.Errorf("database URL: option %s is not supported", name), "remove " + name + " from --database-url"}
		default:
			delete(params, name)
		}
	}
	return nil
}

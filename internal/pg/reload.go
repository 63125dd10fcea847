package pg

import (
	"cmp"
	"context"
	"fmt"
	"os"
	"regexp"

	"github.com/jackc/pgx/v5"
)

// configKey is the key of a connection's Config in its custom data.
const configKey = "outbox-cdc.config"

// inlinePassword matches a connection string that contains a password. pgx does not report where
// it has found one.
var inlinePassword = regexp.MustCompile(`(^|[\s?&])password\s*=|://[^/@]*:[^/@]+@`)

// ReloadsCredentials reports whether a later connection can log in with new credentials. Those in
// a fixed URL or in the environment change only with a restart.
func (c Config) ReloadsCredentials() bool {
	switch {
	case c.Password != nil:
		return true
	case inlinePassword.MatchString(c.URL):
		return c.ReloadURL != nil
	case os.Getenv("PGPASSWORD") != "":
		return false
	case c.ReloadURL != nil:
		return true
	}

	parsed, err := c.parse()
	if err != nil {
		// The string was valid at first, so one of its files is being replaced.
		return true
	}

	hasCertificate := parsed.TLSConfig != nil && len(parsed.TLSConfig.Certificates) > 0

	return parsed.Password != "" || hasCertificate
}

// load returns the settings and credentials for one new connection.
func (c Config) load(ctx context.Context) (*pgx.ConnConfig, error) {
	if c.ReloadURL != nil {
		c.URL = c.ReloadURL()
	}

	parsed, err := c.parse()
	if err != nil || c.Password == nil {
		return parsed, err
	}

	password, err := c.Password(ctx)
	if err != nil {
		return nil, &ConnectError{Err: fmt.Errorf("reload credentials: %w", err)}
	}

	parsed.Password = cmp.Or(password, parsed.Password)

	return parsed, nil
}

func rememberConfig(conn *pgx.Conn, cfg Config) {
	conn.PgConn().CustomData()[configKey] = cfg
}

// CopyConfig returns the configuration for another connection like conn. Unlike [pgx.Conn.Config],
// it reloads the credentials of a connection that this package has opened.
func CopyConfig(ctx context.Context, conn *pgx.Conn) (*pgx.ConnConfig, error) {
	connConfig := conn.Config()

	cfg, ok := conn.PgConn().CustomData()[configKey].(Config)
	if !ok {
		return connConfig, nil
	}

	current, err := cfg.load(ctx)
	if err != nil {
		return nil, err
	}

	connConfig.User = current.User
	connConfig.Password = current.Password
	connConfig.TLSConfig = current.TLSConfig
	connConfig.Fallbacks = current.Fallbacks

	return connConfig, nil
}

package pg

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"net"
	"os"
	"slices"
	"strconv"
	"strings"

	"github.com/jackc/pgx/v5"
)

// Config specifies how to reach a database. It is convertible to replication.Config.
type Config struct {
	// URL is a connection string in URL or keyword/value format, and may list several hosts. The
	// PG* environment variables supply whatever it omits. Password files and certificates are read
	// for each connection.
	URL string

	// DialFunc opens network connections. Defaults to a [net.Dialer].
	DialFunc func(ctx context.Context, network, address string) (net.Conn, error)

	// Password, if not nil, is called before each connection, possibly concurrently. Its result
	// overrides any other password unless it is empty, and an error fails the connection.
	Password func(ctx context.Context) (string, error)
}

// Validate checks the connection string without connecting. The error wraps [ErrInvalidURL] or
// [ErrUnsupportedOption].
func (c Config) Validate() error {
	_, err := c.parse()
	return err
}

// Addresses returns each server as host:port, in the order in which they are tried. It returns nil
// if the connection string is invalid.
func (c Config) Addresses() []string {
	parsed, err := c.parse()
	if err != nil {
		return nil
	}

	return addresses(parsed)
}

// String returns the servers and the database without credentials, such as "a:5432,b:5432/shop".
func (c Config) String() string {
	parsed, err := c.parse()
	if err != nil {
		return "(invalid connection string)"
	}

	return strings.Join(addresses(parsed), ",") + "/" + parsed.Database
}

// LogValue implements [slog.LogValuer], so that a logged Config reveals no credentials.
func (c Config) LogValue() slog.Value { return slog.StringValue(c.String()) }

func addresses(parsed *pgx.ConnConfig) []string {
	list := []string{net.JoinHostPort(parsed.Host, strconv.Itoa(int(parsed.Port)))}
	for _, fallback := range parsed.Fallbacks {
		list = append(list, net.JoinHostPort(fallback.Host, strconv.Itoa(int(fallback.Port))))
	}

	// With sslmode=prefer, each host appears twice.
	return slices.Compact(list)
}

// parse parses and validates the connection string. Hosts, users and database names appear in error
// messages, so it rejects a string whose password seems to have spilled into one of them.
func (c Config) parse() (*pgx.ConnConfig, error) {
	if hasStrayAtSign(c.URL) {
		return nil, invalidURLError{ErrInvalidURL}
	}

	parsed, err := pgx.ParseConfig(c.URL)
	if err != nil {
		return nil, invalidURLError{safeParseError(err)}
	}

	visible := append(addresses(parsed), parsed.User, parsed.Database)
	for option := range parsed.RuntimeParams {
		visible = append(visible, option)
	}

	if slices.ContainsFunc(visible, mayContainSecret) {
		return nil, invalidURLError{ErrInvalidURL}
	}

	if err := filterOptions(parsed.RuntimeParams); err != nil {
		return nil, invalidURLError{err}
	}

	return parsed, nil
}

// hasStrayAtSign reports whether a URL has an unescaped @ in its host or path. That is the result
// of a password in which @ or / is not percent-encoded.
func hasStrayAtSign(url string) bool {
	scheme, rest, _ := strings.Cut(url, "://")
	if scheme != "postgres" && scheme != "postgresql" {
		return false
	}

	authority, rest, _ := strings.Cut(rest, "/")
	path, _, _ := strings.Cut(rest, "?")

	return strings.Count(authority, "@") > 1 || strings.Contains(path, "@")
}

// mayContainSecret reports whether a parsed value contains a password option, a whole URL or PEM
// data. For example, "user= password=x" names the user "password=x".
func mayContainSecret(value string) bool {
	value = strings.ToLower(value)

	return slices.ContainsFunc([]string{"password=", "://", "-----begin"}, func(marker string) bool {
		return strings.Contains(value, marker)
	})
}

// safeParseError replaces pgx's error, which may quote the password. Only a file error is retained.
func safeParseError(err error) error {
	fileErr, ok := errors.AsType[*fs.PathError](err)
	if ok && !mayContainSecret(fileErr.Path) {
		return fmt.Errorf("%w: %w", ErrInvalidURL, fileErr)
	}

	return ErrInvalidURL
}

// filterOptions removes the options that pgx does not know and would send to the server as settings.
// Most belong to another program that shares the URL, such as Prisma's "schema". It fails for one
// that must not be dropped silently, such as sslcrl.
func filterOptions(options map[string]string) error {
	if os.Getenv("PGHOSTADDR") != "" {
		return fmt.Errorf("%w hostaddr (set by PGHOSTADDR)", ErrUnsupportedOption)
	}

	for name, value := range options {
		if isUnsafeToIgnore(name, value) {
			return fmt.Errorf("%w %s", ErrUnsupportedOption, name)
		}

		if name != "options" && name != "search_path" {
			delete(options, name)
		}
	}

	return nil
}

// isUnsafeToIgnore reports whether a libpq option selects the server or secures the connection.
func isUnsafeToIgnore(name, value string) bool {
	if name == "hostaddr" {
		return value != ""
	}

	isSecurityOption := strings.HasPrefix(name, "ssl") ||
		strings.HasPrefix(name, "gss") ||
		strings.HasPrefix(name, "require")
	isOptional := value == "0" || value == "disable" || value == "prefer"

	return isSecurityOption && !isOptional
}

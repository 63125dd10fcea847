package pg

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"maps"
	"net"
	"os"
	"regexp"
	"slices"
	"strings"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/outbox-cdc/outbox-cdc/internal/envtext"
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
	var list []string
	for _, attempt := range attemptsOf(parsed) {
		list = append(list, addressOf(attempt))
	}

	// With sslmode=prefer, each host appears twice.
	return slices.Compact(list)
}

// parse parses and validates the connection string. Hosts, users and database names appear in error
// messages, so it rejects a string whose password seems to have spilled into one of them.
func (c Config) parse() (*pgx.ConnConfig, error) {
	connString := envtext.Trim(c.URL)

	if err := cmp.Or(envtext.CheckURL(c.URL), checkSyntax(connString)); err != nil {
		return nil, invalidURLError{fmt.Errorf("%w: %w", ErrInvalidURL, err)}
	}

	parsed, err := pgx.ParseConfig(connString)
	if err != nil {
		return nil, invalidURLError{safeParseError(err)}
	}

	visible := append(addresses(parsed), parsed.User, parsed.Database)
	for option := range parsed.RuntimeParams {
		visible = append(visible, option)
	}

	// A wrong delimiter, as in "host=a,port=1" or "/shop&sslmode=require", makes an option part of a name.
	hasMisplacedOption := strings.Contains(strings.Join(addresses(parsed), ",")+parsed.Database, "=")

	if hasMisplacedOption || slices.ContainsFunc(visible, mayContainSecret) {
		return nil, invalidURLError{ErrInvalidURL}
	}

	if err := filterOptions(connString, parsed.RuntimeParams); err != nil {
		return nil, invalidURLError{err}
	}

	return parsed, nil
}

var (
	urlScheme        = regexp.MustCompile(`^postgres(ql)?://`)
	leadingKeyword   = regexp.MustCompile(`^[a-z_]+\s*=`)
	quotedValue      = regexp.MustCompile(`=\s*'(\\.|[^'\\])*'`)
	foreignDelimiter = regexp.MustCompile(`;(\s|$|\w+\s*=)|,\s`)

	// In "password= dbname=shop", the second pair becomes the password.
	missingValue = regexp.MustCompile(`(^|\s)(\w+=\s+\w+=|(host|port|dbname|user)=$)`)
)

// checkSyntax rejects the strings that pgx would accept with another meaning. It takes whatever is
// not a URL for keyword/value pairs, so "Host=a;Database=shop" would be one unknown option.
func checkSyntax(connString string) error {
	unquoted := quotedValue.ReplaceAllString(connString, "=''")

	switch {
	case hasStrayAtSign(connString):
		return errors.New("it contains an unescaped @ or /")
	case connString == "", urlScheme.MatchString(connString):
		return nil
	case foreignDelimiter.MatchString(unquoted):
		return errors.New("its settings are separated by semicolons or commas, as for .NET, ODBC or PDO")
	case !leadingKeyword.MatchString(connString):
		return errors.New("it begins with neither postgres:// nor a libpq keyword")
	case missingValue.MatchString(unquoted):
		return errors.New("a keyword has no value")
	default:
		return nil
	}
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
// data, possibly in base64. For example, "user= password=x" names the user "password=x".
func mayContainSecret(value string) bool {
	value = strings.ToLower(value)

	// The last marker is "-----BEGIN" in base64, in lower case.
	markers := []string{"password=", "://", "-----begin", "ls0tls1crudjt"}

	return slices.ContainsFunc(markers, func(marker string) bool { return strings.Contains(value, marker) })
}

// safeParseError replaces pgx's error, which may quote the password. Only a file error is retained.
func safeParseError(err error) error {
	fileErr, ok := errors.AsType[*fs.PathError](err)
	if ok && !mayContainSecret(fileErr.Path) {
		return fmt.Errorf("%w: %w", ErrInvalidURL, fileErr)
	}

	return ErrInvalidURL
}

// tuningOption matches the options with which another program that shares the URL tunes its own
// connections. None of them selects a server, a database or a login, or secures the connection.
var tuningOption = regexp.MustCompile(`(?i)` + strings.Join([]string{
	`pool|pgbouncer|^supa$|connection_limit|(max|min)_?(conn|idle|open|overflow)|reaping|reconnect|load_?balance`,
	`timeout|lifetime|keepalive`,
	`prepare|cache|batch|fetch|binary|exec_mode|stringtype`,
	`application_?name|encoding|charset|timezone|datestyle|server_?version|^replication$|^synchronous_commit$`,
}, "|"))

// securityOption matches the libpq options that secure the connection.
var securityOption = regexp.MustCompile(`^(ssl|gss|require)[a-z_]*$`)

// filterOptions handles the options that pgx does not know and would send to the server as settings.
// One DATABASE_URL is often shared with an application that uses JDBC or Prisma. filterOptions edits
// options in place: it translates their names for search_path, and deletes harmless options such as
// pool sizes. It rejects the rest, because ignoring "db=shop" would lead to the default database.
func filterOptions(connString string, options map[string]string) error {
	if os.Getenv("PGHOSTADDR") != "" {
		return fmt.Errorf("%w hostaddr (set by PGHOSTADDR)", ErrUnsupportedOption)
	}

	for _, name := range slices.Sorted(maps.Keys(options)) {
		value := options[name]

		switch {
		case name == "options", name == "search_path":
			continue
		case name == "currentSchema" && options["search_path"] == "": // JDBC
			options["search_path"] = value
		case name == "schema" && options["search_path"] == "": // Prisma
			options["search_path"] = pgx.Identifier{value}.Sanitize()
		case isSafeToIgnore(name, value):
			// The option is only deleted.
		case mayBePartOfPassword(connString, name):
			return fmt.Errorf("%w after the password, or an unescaped character in the password", ErrUnsupportedOption)
		default:
			return fmt.Errorf("%w %s", ErrUnsupportedOption, name)
		}

		delete(options, name)
	}

	return nil
}

func isSafeToIgnore(name, value string) bool {
	if securityOption.MatchString(name) {
		return slices.Contains([]string{"0", "false", "disable", "prefer"}, value)
	}

	return tuningOption.MatchString(name)
}

// mayBePartOfPassword reports whether an option could be the result of an unescaped delimiter, as is
// b in "password=a b=c" and in "postgres://user:1/a?b=c@host".
func mayBePartOfPassword(connString, name string) bool {
	if securityOption.MatchString(name) || name == "hostaddr" {
		return false
	}

	before, after, _ := strings.Cut(connString, name+"=")

	return strings.Contains(strings.ToLower(before), "password") || strings.Contains(after, "@")
}

const serverAddressSQL = `SELECT host(inet_server_addr()), inet_server_port()`

// ServerAddress returns the host:port on which the server accepted a connection. Unlike the address
// that was dialed, it identifies the server behind a proxy. A server that was reached through a
// Unix socket has no such address, so the dialed one is returned.
func ServerAddress(ctx context.Context, conn *pgconn.PgConn) (string, error) {
	results, err := conn.Exec(ctx, serverAddressSQL).ReadAll()
	if err != nil {
		return "", fmt.Errorf("read server address: %w", err)
	}

	row := results[0].Rows[0]
	if row[0] == nil {
		return conn.Conn().RemoteAddr().String(), nil
	}

	return net.JoinHostPort(string(row[0]), string(row[1])), nil
}

package pg

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"net"
	"regexp"
	"slices"
	"strings"

	"github.com/jackc/pgx/v5"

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

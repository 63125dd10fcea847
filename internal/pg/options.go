package pg

import (
	"fmt"
	"maps"
	"os"
	"regexp"
	"slices"
	"strings"

	"github.com/jackc/pgx/v5"
)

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

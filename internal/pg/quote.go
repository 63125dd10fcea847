package pg

import (
	"regexp"
	"slices"
	"strings"

	"github.com/jackc/pgx/v5"
)

// QuoteIdentifier returns a name, which may be qualified, as SQL. Unlike quote_ident it always adds
// quotes, so the result must not be compared with a name that the server has formatted.
func QuoteIdentifier(parts ...string) string {
	return pgx.Identifier(parts).Sanitize()
}

// QuoteLiteral returns text as a string constant, for statements that accept no parameters. It
// relies on standard_conforming_strings, which is on by default and in every session of this package.
func QuoteLiteral(text string) string {
	return "'" + strings.ReplaceAll(text, "'", "''") + "'"
}

// ReadableIdentifier is like [QuoteIdentifier], but omits unnecessary quotes. It is for statements
// that an operator reads and pastes into psql. All others use QuoteIdentifier, so
// that they do not depend on a list of keywords.
func ReadableIdentifier(parts ...string) string {
	formatted := slices.Clone(parts)

	for i, part := range parts {
		if !lowercaseName.MatchString(part) || slices.Contains(reservedWords, part) {
			formatted[i] = QuoteIdentifier(part)
		}
	}

	return strings.Join(formatted, ".")
}

var lowercaseName = regexp.MustCompile(`^[a-z_][a-z0-9_]*$`)

// reservedWords are the keywords that cannot name a table, column or role without quotes.
//
// pgx.Identifier quotes every name, and the server's quote_ident is out of reach for scripts that
// are printed without a connection. A test compares this list with pg_get_keywords().
var reservedWords = strings.Fields(`
	all analyse analyze and any array as asc asymmetric authorization binary both case cast check
	collate collation column concurrently constraint create cross current_catalog current_date
	current_role current_schema current_time current_timestamp current_user default deferrable desc
	distinct do else end except false fetch for foreign freeze from full grant group having ilike in
	initially inner intersect into is isnull join lateral leading left like limit localtime
	localtimestamp natural not notnull null offset on only or order outer overlaps placing primary
	references returning right select session_user similar some symmetric system_user table
	tablesample then to trailing true union unique user using variadic verbose when where window with`)

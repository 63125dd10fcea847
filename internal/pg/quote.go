package pg

import (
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

package definition

import (
	"fmt"
	"regexp"
	"strings"

	"github.com/outbox-cdc/outbox-cdc/decode"
)

// maxIdentifierBytes is the length at which PostgreSQL truncates an identifier.
const maxIdentifierBytes = 63

// identifierPattern captures a quoted or unquoted SQL identifier.
const identifierPattern = `("(?:[^"\x00]|"")+"|[\pL_][\pL\d_$]*)`

var qualifiedName = regexp.MustCompile(`^(?:` + identifierPattern + `\.)?` + identifierPattern + `$`)

// ParseTableName parses a table name in SQL syntax, such as outbox, billing.outbox or
// "Billing-EU"."Order.Outbox". Unquoted parts are folded to lower case, and keywords need no quotes.
// The schema of an unqualified name is left empty, to be resolved through the search_path.
func ParseTableName(text string) (decode.TableName, error) {
	parts := qualifiedName.FindStringSubmatch(text)
	if parts == nil {
		const examples = `public.outbox or '"Billing-EU"."Order.Outbox"'`
		return decode.TableName{}, fmt.Errorf("table name %q is not valid: expected SQL syntax, such as %s", text, examples)
	}

	table := decode.TableName{
		Schema: parseIdentifier(parts[1]),
		Name:   parseIdentifier(parts[2]),
	}
	if max(len(table.Schema), len(table.Name)) > maxIdentifierBytes {
		return decode.TableName{}, fmt.Errorf("table name %q has a part of more than %d bytes", text, maxIdentifierBytes)
	}

	return table, nil
}

// ParseOutboxName is like [ParseTableName], but also rejects a name that leaves no room for the
// suffix of its append function.
func ParseOutboxName(text string) (decode.TableName, error) {
	const suffix = "_append"

	table, err := ParseTableName(text)
	if err != nil {
		return decode.TableName{}, err
	}

	if maxBytes := maxIdentifierBytes - len(suffix); len(table.Name) > maxBytes {
		return decode.TableName{}, fmt.Errorf(
			"table name %q has more than %d bytes: PostgreSQL would truncate %s", table.Name, maxBytes, table.Name+suffix)
	}

	return table, nil
}

// parseIdentifier returns the name that an SQL identifier denotes.
func parseIdentifier(identifier string) string {
	if isQuoted(identifier) {
		return unquote(identifier)
	}

	// In a UTF-8 database, PostgreSQL folds only ASCII letters.
	return strings.Map(func(r rune) rune {
		if r >= 'A' && r <= 'Z' {
			return r + 'a' - 'A'
		}

		return r
	}, identifier)
}

func isQuoted(identifier string) bool {
	return len(identifier) > 1 && strings.HasPrefix(identifier, `"`) && strings.HasSuffix(identifier, `"`)
}

func unquote(identifier string) string {
	return strings.ReplaceAll(identifier[1:len(identifier)-1], `""`, `"`)
}

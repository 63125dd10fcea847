package config

import (
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"

	"github.com/outbox-cdc/outbox-cdc/decode"
)

// debeziumPreset maps the columns of Debezium's outbox event router.
//
// Source: https://debezium.io/documentation/reference/stable/transformations/outbox-event-router.html
var debeziumPreset = []string{
	"event_id=id",
	"aggregate_type=aggregatetype",
	"aggregate_id=aggregateid",
	"event_type=type",
	"payload=payload",
}

var mappingKey = regexp.MustCompile(`^[A-Za-z_][A-Za-z0-9_]*$`)

// ParseMapping parses the value of --columns: comma-separated key=column pairs, optionally preceded
// by the preset "debezium".
//
// A key is a field, or any other name for use in the subject template. A column is case-sensitive
// and may be in double quotes. An empty column means that the table has none for the field. If a
// field is repeated, the last pair applies.
func ParseMapping(text string) (decode.Mapping, error) {
	if strings.TrimSpace(text) == "" {
		return decode.Mapping{}, nil
	}

	pairs := strings.Split(text, ",")
	if strings.TrimSpace(pairs[0]) == "debezium" {
		pairs = slices.Concat(debeziumPreset, pairs[1:])
	}

	var mapping decode.Mapping
	for _, pair := range pairs {
		if err := addPair(&mapping, pair); err != nil {
			return decode.Mapping{}, fmt.Errorf("column mapping %q: %w", pair, err)
		}
	}

	return mapping, nil
}

func addPair(mapping *decode.Mapping, pair string) error {
	key, column, found := strings.Cut(pair, "=")

	key = strings.TrimSpace(key)
	if !found || !mappingKey.MatchString(key) {
		return fmt.Errorf("expected field=column; the fields are %s", fieldList())
	}

	column = strings.TrimSpace(column)
	if isQuoted(column) {
		column = unquote(column)
	}

	if len(column) > maxIdentifierBytes || strings.Contains(column, "\x00") {
		return errors.New("not a valid column name")
	}

	return mapping.Set(key, column)
}

func fieldList() string {
	names := make([]string, decode.NumFields)
	for i := range names {
		names[i] = decode.Field(i).String()
	}

	return strings.Join(names, ", ")
}

package definition

import (
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/wire"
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

// ParseMapping parses the value of --columns: comma-separated key=column pairs, optionally preceded
// by the preset "debezium", which also sets the payload type to JSON.
//
// A key is a field, or the name of a header, which the subject template can use too. A column is case-sensitive
// and may be in double quotes. An empty column means that the table has none for the field. If a
// field is repeated, the last pair applies.
func ParseMapping(text string) (decode.Mapping, error) {
	if strings.TrimSpace(text) == "" {
		return decode.Mapping{}, nil
	}

	var mapping decode.Mapping

	pairs := strings.Split(text, ",")
	if strings.TrimSpace(pairs[0]) == "debezium" {
		pairs = slices.Concat(debeziumPreset, pairs[1:])
		mapping.PayloadType = decode.PayloadJSON
	}

	for _, pair := range pairs {
		if err := addPair(&mapping, pair); err != nil {
			return decode.Mapping{}, fmt.Errorf("column mapping %q: %w", pair, err)
		}
	}

	return mapping, nil
}

// FormatMapping returns the text from which [ParseMapping] reads the same columns. It always names
// that of the event ID, so it is never empty.
func FormatMapping(mapping decode.Mapping) string {
	var pairs []string

	for field := range decode.Field(decode.NumFields) {
		column := mapping.Column(field)
		isImplied := !mapping.IsSet(field) || (column != "" && column == mapping.DefaultColumn(field))

		// A header named eventtype is rejected as a misspelling unless the field event_type is mapped too,
		// so that pair has to stay even if it names the default column.
		_, isResembled := resemblingHeader(mapping.Extra(), field, column)
		isNeeded := field == decode.FieldEventID || (isResembled && mapping.IsSet(field))

		if !isImplied || isNeeded {
			pairs = append(pairs, field.String()+"="+column)
		}
	}

	byName := func(a, b decode.ExtraColumn) int { return strings.Compare(a.Name, b.Name) }
	for _, extra := range slices.SortedFunc(slices.Values(mapping.Extra()), byName) {
		pairs = append(pairs, extra.Name+"="+extra.Column)
	}

	// Abbreviate the pairs of the preset to "debezium" if all are present. Its last one,
	// payload=payload, names a default column and was therefore omitted above.
	presetPairs := debeziumPreset[:len(debeziumPreset)-1]
	rest := slices.DeleteFunc(slices.Clone(pairs), func(pair string) bool { return slices.Contains(presetPairs, pair) })

	matchesPreset := len(pairs)-len(rest) == len(presetPairs)
	if matchesPreset {
		pairs = slices.Insert(rest, 0, "debezium")
	}

	return strings.Join(pairs, ",")
}

func addPair(mapping *decode.Mapping, pair string) error {
	key, column, found := strings.Cut(pair, "=")

	key = strings.TrimSpace(key)
	if !found || !wire.ValidHeaderName(key) {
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

// encodeMapping returns a mapping as outbox_definition stores it: a JSON object with the columns
// that it names, such as {"event_id":"id","payload":"body"}.
func encodeMapping(mapping decode.Mapping) string {
	columns := map[string]string{}

	for field := range decode.Field(decode.NumFields) {
		if mapping.IsSet(field) {
			columns[field.String()] = mapping.Column(field)
		}
	}

	for _, extra := range mapping.Extra() {
		columns[extra.Name] = extra.Column
	}

	encoded, _ := json.Marshal(columns) // A map of strings is always valid.

	return string(encoded)
}

// decodeMapping is the inverse of encodeMapping.
func decodeMapping(encoded string) (mapping decode.Mapping, err error) {
	var columns map[string]string
	if err := json.Unmarshal([]byte(encoded), &columns); err != nil {
		return mapping, err
	}

	for _, name := range slices.Sorted(maps.Keys(columns)) {
		if err := mapping.Set(name, columns[name]); err != nil {
			return mapping, err
		}
	}

	return mapping, nil
}

// ParsePayloadType parses the value of --payload-type.
func ParsePayloadType(text string) (decode.PayloadType, error) {
	switch payloadType := decode.PayloadType(text); payloadType {
	case decode.PayloadText, decode.PayloadJSON:
		return payloadType, nil
	default:
		return "", errors.New("must be one of text, json")
	}
}

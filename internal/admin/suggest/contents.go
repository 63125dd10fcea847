package suggest

import (
	"cmp"
	"context"
	"encoding/json"
	"slices"
	"time"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/store/outboxtable"
	"github.com/outbox-cdc/outbox-cdc/internal/wire"
)

// sampleValuesSQL reads a few values of a column, for the guesses that its name and type do not
// decide, such as whether a text column holds JSON.
const sampleValuesSQL = `SELECT {column}::text FROM {table} WHERE {column} IS NOT NULL LIMIT 20`

// dropUnusableHeaders unmaps a guessed headers column unless there is evidence that it has headers. A wrong guess
// would turn every row into a dead letter.
func (s *suggester) dropUnusableHeaders(ctx context.Context) error {
	column := s.column(decode.FieldHeaders)
	if column == nil || s.request.Outbox.Columns.Explicit(decode.FieldHeaders) {
		return nil
	}

	values, err := s.sample(ctx, sampleValuesSQL, column)
	if err != nil {
		return err
	}

	values = slices.DeleteFunc(values, func(value string) bool { return wire.IsEmptyHeaders([]byte(value)) })

	isStandard := column.Name == decode.FieldHeaders.String() && column.Category == catalog.CategoryUserDefined
	hasEvidence := isStandard || len(values) > 0

	if hasEvidence && !slices.ContainsFunc(values, isNotHeaderObject) {
		return nil
	}

	if !hasEvidence {
		s.note("column %s may be meant for message headers, but no row has any: "+
			"if it will contain a JSON object, map headers to it", pg.ReadableIdentifier(column.Name))
	}

	return s.Outbox.Columns.Set(decode.FieldHeaders.String(), "")
}

func isNotHeaderObject(value string) bool {
	var object map[string]json.RawMessage
	if err := json.Unmarshal([]byte(value), &object); err != nil {
		return true
	}

	for name := range object {
		if !wire.ValidHeaderName(name) {
			return true
		}
	}

	return false
}

// choosePayloadType assumes that a text column holds JSON unless a row shows otherwise. If that is
// wrong, dead letters reveal it, whereas JSON inside a string would go unnoticed.
func (s *suggester) choosePayloadType(ctx context.Context) error {
	column := s.column(decode.FieldPayload)

	isText := column != nil && column.Category == catalog.CategoryString
	if !isText || s.Outbox.Columns.PayloadType != "" {
		return nil
	}

	values, err := s.sample(ctx, sampleValuesSQL, column)
	if err != nil {
		return err
	}

	s.Outbox.Columns.PayloadType = decode.PayloadJSON
	if slices.ContainsFunc(values, func(value string) bool { return !json.Valid([]byte(value)) }) {
		s.Outbox.Columns.PayloadType = decode.PayloadText
	}

	s.Command = s.Command.With("payload-type", string(s.Outbox.Columns.PayloadType))

	return nil
}

// chooseTimeFormat adds --time-zone if occurred_at is a timestamp without a zone, or --time-unit if it
// is a number. The values suggest the unit, which a note asks the user to verify. The zone is left to the user.
func (s *suggester) chooseTimeFormat(ctx context.Context) error {
	column := s.column(decode.FieldOccurredAt)
	format := &s.Outbox.Columns.Time

	switch {
	case column == nil:

	case column.BaseType == catalog.TypeTimestamp && format.Zone == nil:
		// Any zone serves to check the rest of the suggestion.
		format.Zone = time.UTC

		s.Command = s.Command.With(definition.SettingTimeZone, definition.UnknownTimeZone)
		s.note("column %s has no time zone: replace %s with the zone in which the producer writes, such as UTC or Europe/Berlin "+
			"(for now(), run SHOW timezone as the producer)", pg.ReadableIdentifier(column.Name), definition.UnknownTimeZone)

	case catalog.IsNumber(column.BaseType) && format.Unit == 0:
		ctx, cancel := context.WithTimeout(ctx, sampleTimeout)
		defer cancel()

		unit, err := outboxtable.GuessTimeUnit(ctx, s.conn, s.Outbox.Table, column.Name)
		if err != nil {
			return err
		}

		if column.BaseType == catalog.TypeInteger {
			unit = time.Second
		}

		format.Unit = cmp.Or(unit, time.Millisecond)
		s.Command = s.Command.With(definition.SettingTimeUnit, definition.FormatTimeUnit(format.Unit))
		s.note("column %s is a number: check that --time-unit is its unit", pg.ReadableIdentifier(column.Name))
	}

	return nil
}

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

// unknownColumn stands for a required column that only the user can name.
const unknownColumn = "COLUMN"

// commonNames lists the normalized names that pollers and frameworks give to each field, the most
// specific first.
var commonNames = [decode.NumFields][]string{
	decode.FieldEventID:          {"eventid", "messageid", "uuid", "identifier", "id"},
	decode.FieldAggregateType:    {"aggregatetype", "entitytype", "aggregate", "entity"},
	decode.FieldAggregateID:      {"aggregateid", "entityid", "aggregateidentifier"},
	decode.FieldAggregateVersion: {"aggregateversion", "sequence"},
	decode.FieldEventType:        {"eventtype", "messagetype", "type", "eventname", "event", "kind", "name", "routingkey", "destination"},
	decode.FieldEventVersion:     {"eventversion"},
	decode.FieldTopic:            {"topic"},
	decode.FieldPayload:          {"payload", "body", "content", "data", "eventdata", "serializedevent", "message"},
	decode.FieldHeaders:          {"headers", "metadata"},
	decode.FieldTraceparent:      {"traceparent"},
	decode.FieldOccurredAt:       definition.CreationTimeNames,
}

// chooseColumns maps the fields. chooseSubject may still change them, and sets the flag.
func (s *suggester) chooseColumns(ctx context.Context) error {
	given := s.request.Outbox.Columns
	s.Outbox.Columns = decode.Mapping{PayloadType: given.PayloadType, Time: given.Time}

	for field := range decode.Field(decode.NumFields) {
		column := s.chooseColumn(field)
		if column == field.String() {
			continue
		}

		if err := s.Outbox.Columns.Set(field.String(), column); err != nil {
			return err
		}
	}

	for _, extra := range given.Extra() {
		if err := s.Outbox.Columns.Set(extra.Name, s.correctSpelling(extra.Column)); err != nil {
			return err
		}
	}

	return s.dropUnusableHeaders(ctx)
}

// chooseColumn returns the column for a field. It returns an empty string to unmap the field, and
// the field's own name if the table simply has no column for it.
func (s *suggester) chooseColumn(field decode.Field) string {
	given := s.request.Outbox.Columns

	switch name := given.Column(field); {
	case name == "":
		return ""
	case given.Explicit(field):
		return s.correctSpelling(name)
	}

	if field == decode.FieldEventID {
		if column := s.findUniqueID(); column != nil {
			return column.Name
		}
	}

	isSuitable := func(column catalog.Column) bool { return canStore(column, field) }
	sameName := s.request.Table.Column(field.String())

	if sameName != nil && isSuitable(*sameName) {
		return sameName.Name
	}
	if column := s.findColumn(commonNames[field], isSuitable); column != nil {
		return column.Name
	}

	isRequired := s.Outbox.Requires(field)

	switch {
	case sameName == nil && isRequired:
		return s.askForColumn(field.String())
	case sameName != nil && !isRequired:
		return ""
	default:
		return field.String()
	}
}

// findUniqueID returns a column that is named like an event ID and already has the unique index that
// an event ID needs, or nil.
func (s *suggester) findUniqueID() *catalog.Column {
	return s.findColumn(commonNames[decode.FieldEventID], func(column catalog.Column) bool { return column.IsUnique })
}

func canStore(column catalog.Column, field decode.Field) bool {
	switch field {
	case decode.FieldOccurredAt:
		// If that can be NULL, it is a poller's mark.
		isMark := definition.NormalizeName(column.Name) == "senttime" && !column.NotNull

		return !isMark && (column.IsTimestamp() || catalog.IsNumber(column.BaseType))
	case decode.FieldEventType, decode.FieldAggregateType:
		// A JSON column that is named event or entity has the thing itself.
		return column.Category != catalog.CategoryUserDefined
	case decode.FieldPayload, decode.FieldHeaders:
		return column.Category == catalog.CategoryString || column.Category == catalog.CategoryUserDefined
	default:
		return true
	}
}

// correctSpelling returns the column that the user meant by a name.
func (s *suggester) correctSpelling(name string) string {
	if s.request.Table.Column(name) != nil {
		return name
	}

	for _, column := range s.request.Table.Columns {
		if definition.IsNearMiss(column.Name, name) {
			return column.Name
		}
	}

	return s.askForColumn(name)
}

func (s *suggester) askForColumn(purpose string) string {
	s.note("replace %s with the column for %s", unknownColumn, purpose)

	return unknownColumn
}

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
		s.note("no row shows that column %s has message headers: if it will, as a JSON object, map headers to it", pg.ReadableIdentifier(column.Name))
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

// chooseTimeFormat proposes what only the producer knows, and says so.
func (s *suggester) chooseTimeFormat(ctx context.Context) error {
	column := s.column(decode.FieldOccurredAt)
	format := &s.Outbox.Columns.Time

	switch {
	case column == nil:

	case column.BaseType == catalog.TypeTimestamp && format.Zone == nil:
		format.Zone = time.UTC
		s.Command = s.Command.With(definition.SettingTimeZone, format.Zone.String())
		s.note("column %s has no time zone: correct --time-zone unless the producer writes UTC; "+
			"now() writes the zone that SHOW timezone prints in its session", pg.ReadableIdentifier(column.Name))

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

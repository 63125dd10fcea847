package suggest

import (
	"context"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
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

// chooseColumns guesses which column holds each field of an event, from the names and types of the
// columns: a jsonb column named body is probably the payload. It does not add --columns to the
// command, because chooseSubject may still change the mapping.
func (s *suggester) chooseColumns(ctx context.Context) error {
	given := s.request.Outbox.Columns
	s.Outbox.Columns = decode.Mapping{PayloadType: given.PayloadType, Time: given.Time}

	for field := range decode.Field(decode.NumFields) {
		if err := s.mapField(field); err != nil {
			return err
		}
	}

	for _, extra := range given.Extra() {
		if err := s.Outbox.Columns.Set(extra.Name, s.resolveOrAskForColumn(extra.Column)); err != nil {
			return err
		}
	}

	return s.dropUnusableHeaders(ctx)
}

// mapField keeps what the user has said about a field, and otherwise guesses.
func (s *suggester) mapField(field decode.Field) error {
	given := s.request.Outbox.Columns

	switch name := given.Column(field); {
	case name == "":
		return s.setColumn(field, "")
	case given.Explicit(field):
		return s.Outbox.Columns.Set(field.String(), s.resolveOrAskForColumn(name))
	}

	if column := s.guessColumn(field); column != nil {
		return s.setColumn(field, column.Name)
	}

	isRequired := s.Outbox.Requires(field)
	hasUnsuitableNamesake := s.request.Table.Column(field.String()) != nil

	switch {
	case isRequired && !hasUnsuitableNamesake:
		return s.setColumn(field, s.askForColumn(field.String()))
	case !isRequired && hasUnsuitableNamesake:
		// An integer column that is named headers would be used unless it is unmapped.
		return s.setColumn(field, "")
	default:
		// An optional field can do without a column, and a rule reports the type of a required one.
		return nil
	}
}

// setColumn maps a field to a column, or to none if column is empty. A column that has the name of its
// field is used by default, and so is left out of --columns.
func (s *suggester) setColumn(field decode.Field, column string) error {
	if column == field.String() {
		return nil
	}

	return s.Outbox.Columns.Set(field.String(), column)
}

// guessColumn returns the column whose name and type fit a field best, or nil.
func (s *suggester) guessColumn(field decode.Field) *catalog.Column {
	// If a table has both id and message_id, the one with a unique index identifies the event.
	if field == decode.FieldEventID {
		isUnique := func(column catalog.Column) bool { return column.IsUnique }

		if column := s.findColumn(commonNames[field], isUnique); column != nil {
			return column
		}
	}

	isSuitable := func(column catalog.Column) bool { return canStore(column, field) }

	if column := s.request.Table.Column(field.String()); column != nil && isSuitable(*column) {
		return column
	}

	return s.findColumn(commonNames[field], isSuitable)
}

// canStore reports whether a column with a fitting name can really be that of the field.
func canStore(column catalog.Column, field decode.Field) bool {
	switch field {
	case decode.FieldOccurredAt:
		// A sent_time that can be NULL is set by a poller when it sends the row, not by the producer.
		isSetByPoller := definition.NormalizeName(column.Name) == "senttime" && !column.NotNull

		return !isSetByPoller && (column.IsTimestamp() || catalog.IsNumber(column.BaseType))
	case decode.FieldEventType, decode.FieldAggregateType:
		// A JSON column that is named event or entity holds the event or entity, not the name of its type.
		return column.Category != catalog.CategoryUserDefined
	case decode.FieldPayload, decode.FieldHeaders:
		return column.Category == catalog.CategoryString || column.Category == catalog.CategoryUserDefined
	default:
		return true
	}
}

// resolveOrAskForColumn returns the column that the user meant by a possibly misspelled name. If no
// column is similar, it returns a placeholder, and adds a note that asks for the column.
func (s *suggester) resolveOrAskForColumn(name string) string {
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

// askForColumn returns a placeholder, and tells the user to replace it.
func (s *suggester) askForColumn(purpose string) string {
	s.note("replace %s with the column for %s", unknownColumn, purpose)

	return unknownColumn
}

// findColumn returns the first column that has one of the normalized names and is suitable, or nil.
func (s *suggester) findColumn(names []string, isSuitable func(catalog.Column) bool) *catalog.Column {
	for _, name := range names {
		for _, column := range s.request.Table.Columns {
			if definition.NormalizeName(column.Name) == name && isSuitable(column) {
				return &column
			}
		}
	}

	return nil
}

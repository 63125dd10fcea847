package decode

import "slices"

// Field is a standard attribute of an event. A [Mapping] assigns a column to it.
type Field uint8

// The fields, in the order of the outbox table's columns.
const (
	FieldEventID Field = iota
	FieldAggregateType
	FieldAggregateID
	FieldAggregateVersion
	FieldEventType
	FieldEventVersion
	FieldTopic
	FieldPayload
	FieldHeaders
	FieldTraceparent
	FieldOccurredAt

	// NumFields is the number of fields, for arrays indexed by Field.
	NumFields = int(iota)
)

var fieldNames = [NumFields]string{
	FieldEventID:          "event_id",
	FieldAggregateType:    "aggregate_type",
	FieldAggregateID:      "aggregate_id",
	FieldAggregateVersion: "aggregate_version",
	FieldEventType:        "event_type",
	FieldEventVersion:     "event_version",
	FieldTopic:            "topic",
	FieldPayload:          "payload",
	FieldHeaders:          "headers",
	FieldTraceparent:      "traceparent",
	FieldOccurredAt:       "occurred_at",
}

// String returns the field's name, such as "event_id", which is also its default column.
func (f Field) String() string { return fieldNames[f] }

// ParseField returns the field with the given name, and whether there is one.
func ParseField(name string) (Field, bool) {
	i := slices.Index(fieldNames[:], name)
	if i < 0 {
		return 0, false
	}

	return Field(i), true
}

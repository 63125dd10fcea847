package config

import (
	"strings"

	"github.com/outbox-cdc/outbox-cdc/decode"
)

// Outbox identifies an outbox table and the route that its events take.
type Outbox struct {
	// Table is the outbox table. The forwarder's own tables are in the same schema.
	Table decode.TableName

	// Columns maps the fields of an event to the columns of Table.
	Columns decode.Mapping

	// Publication includes Table, and Slot is the replication slot that reads it.
	Publication string
	Slot        string

	// Stream is the JetStream stream, and Subject the template for the subjects of its messages.
	Stream  string
	Subject string

	// Source is the name of the outbox in the stream, without the system identifier.
	Source string

	// DetectSource means that Source is only a default. Commands then use the name under which the
	// slot's last leader has published.
	DetectSource bool
}

// DeadLetterTable returns the name of the table that stores dead letters.
func (o Outbox) DeadLetterTable() decode.TableName {
	return decode.TableName{Schema: o.Table.Schema, Name: "outbox_dead_letter"}
}

// MappedColumns returns the columns that make up an event. The table need not have all of them.
func (o Outbox) MappedColumns() []string {
	var names []string

	for field := range decode.NumFields {
		if column := o.Columns.Column(decode.Field(field)); column != "" {
			names = append(names, column)
		}
	}

	for _, extra := range o.Columns.Extra() {
		names = append(names, extra.Column)
	}

	return names
}

// SubjectUses reports whether the subject template refers to a field or an extra column.
func (o Outbox) SubjectUses(name string) bool {
	return strings.Contains(o.Subject, "{"+name+"}")
}

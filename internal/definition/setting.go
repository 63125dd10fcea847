package definition

import (
	"github.com/outbox-cdc/outbox-cdc/decode"
)

// The settings of a definition, named like their flags.
const (
	SettingTable       = "table"
	SettingColumns     = "columns"
	SettingPayloadType = "payload-type"
	SettingTimeZone    = "time-zone"
	SettingTimeUnit    = "time-unit"
	SettingPublication = "publication"
	SettingStream      = "stream"
	SettingSubject     = "subject"
	SettingFormat      = "format"
	SettingSource      = "source"
	SettingArchive     = "archive-to"
)

// SettingEventID names the column of the event ID in a [Difference]. It has no flag of its own, but
// is a part of --columns that may change only to follow a renamed column.
const SettingEventID = "event ID column"

// Setting is a part of a definition. Its value is written as for its flag, and is empty if it has none.
type Setting struct {
	Name  string
	Value string
}

// Settings returns the definition as text. Definitions with the same effect have the same text.
func (o Outbox) Settings() []Setting {
	var archive string
	if o.HasArchive() {
		archive = o.Archive.String()
	}

	return []Setting{
		{SettingTable, o.Table.String()},
		{SettingColumns, FormatMapping(o.Columns)},
		{SettingPayloadType, string(o.Columns.PayloadType)},
		{SettingTimeZone, FormatTimeZone(o.Columns.Time.Zone)},
		{SettingTimeUnit, FormatTimeUnit(o.Columns.Time.Unit)},
		{SettingPublication, o.Publication},
		{SettingStream, o.Stream},
		{SettingSubject, o.Subject},
		{SettingFormat, o.Format.String()},
		{SettingSource, o.Source},
		{SettingArchive, archive},
	}
}

// Difference is a setting that two definitions disagree on.
type Difference struct {
	Setting string `json:"setting"`
	Old     string `json:"old"`
	New     string `json:"new"`
}

// Differences compares the settings of two definitions.
func Differences(before, after Outbox) []Difference {
	var differences []Difference

	newSettings := after.Settings()
	for i, old := range before.Settings() {
		if value := newSettings[i].Value; value != old.Value {
			differences = append(differences, Difference{Setting: old.Name, Old: old.Value, New: value})
		}
	}

	return differences
}

// FixedDifference returns a difference in a setting that is fixed for the life of an outbox: the
// publication, the stream, the source or the column of the event ID. A slot is tied to its
// publication, and the records of past deliveries refer to the other three.
func FixedDifference(before, after Outbox) (Difference, bool) {
	for _, d := range Differences(before, after) {
		switch d.Setting {
		case SettingPublication, SettingStream, SettingSource:
			return d, true
		}
	}

	d := Difference{
		Setting: SettingEventID,
		Old:     before.Columns.OriginalColumn(decode.FieldEventID.String()),
		New:     after.Columns.OriginalColumn(decode.FieldEventID.String()),
	}

	return d, d.Old != d.New
}

package decode

import (
	"regexp"
	"slices"
	"strings"
)

// ExtraColumn is a column that is no field but may stand in the subject template.
type ExtraColumn struct {
	Name   string // as in the template's braces
	Column string // as in the table, exact
}

// Mapping says from which column each field is read. The zero value reads each field from the column of its own name.
type Mapping struct {
	columns [NumFields]*string // of the fields that the user has mapped; empty for no column
	extra   []ExtraColumn
}

// debezium are the columns of Debezium's outbox event router.
//
// Source: https://debezium.io/documentation/reference/stable/transformations/outbox-event-router.html
const debezium = "event_id=id,aggregate_type=aggregatetype,aggregate_id=aggregateid,event_type=type,payload=payload"

var mappingKey = regexp.MustCompile(`^[A-Za-z_][A-Za-z0-9_]*$`)

// ParseMapping reads the value of --columns: pairs key=column, separated by commas, after the word debezium or
// without it. A key is a field, or any other name for the subject template. A column is written exactly as in the table,
// with double quotes or without; an empty one says that the field has none. A later pair wins.
func ParseMapping(s string) (Mapping, error) {
	var m Mapping
	if strings.TrimSpace(s) == "" {
		return m, nil
	}
	wrong := func(pair, reason string) (Mapping, error) {
		return Mapping{}, hinted("write pairs field=column separated by commas; the fields are "+strings.Join(fieldNames[:], ", "),
			"column mapping %q: %q %s", s, pair, reason)
	}
	pairs := strings.Split(s, ",")
	if strings.TrimSpace(pairs[0]) == "debezium" {
		pairs = append(strings.Split(debezium, ","), pairs[1:]...)
	}
	for _, pair := range pairs {
		key, column, ok := strings.Cut(pair, "=")
		key, column = strings.TrimSpace(key), strings.TrimSpace(column)
		if len(column) > 1 && column[0] == '"' && strings.HasSuffix(column, `"`) {
			column = unquote(column)
		}
		field, isField := ParseField(key)
		switch {
		case !ok || !mappingKey.MatchString(key) || len(column) > identifierMax || strings.Contains(column, "\x00"):
			return wrong(pair, "is not field=column")
		case column == "reason":
			return wrong(pair, "names a column that the replay table has for itself")
		case isField:
			m.columns[field] = &column
		case column == "":
			return wrong(pair, "has no column")
		case len(m.extra) == extrasMax:
			return wrong(pair, "is one column too many")
		default:
			m.extra = append(m.extra, ExtraColumn{Name: key, Column: column})
		}
	}
	return m, nil
}

// Column returns the column of a field; empty means that the field has none.
func (m Mapping) Column(f Field) string {
	if m.columns[f] == nil {
		return f.String()
	}
	return *m.columns[f]
}

// IsZero reports whether no column is mapped.
func (m Mapping) IsZero() bool { return m.columns == [NumFields]*string{} && len(m.extra) == 0 }

// Explicit reports whether the user named the field's column. Such a column must exist.
func (m Mapping) Explicit(f Field) bool { return m.columns[f] != nil && *m.columns[f] != "" }

// Extra returns the extra columns in the order of Event.Extra. The caller must not change it.
func (m Mapping) Extra() []ExtraColumn { return m.extra }

// ExtraIndex returns the index of the extra column of that name for Event.Extra.
func (m Mapping) ExtraIndex(name string) (int, bool) {
	i := slices.IndexFunc(m.extra, func(x ExtraColumn) bool { return x.Name == name })
	return i, i >= 0
}

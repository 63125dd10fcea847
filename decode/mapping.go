package decode

import (
	"errors"
	"fmt"
	"slices"
)

// MaxExtraColumns is the maximum number of extra columns in a [Mapping].
const MaxExtraColumns = 8

// ExtraColumn is a column that is read in addition to the fields, for example to build a subject.
type ExtraColumn struct {
	// Name is the name by which [Mapping.ExtraIndex] finds the column.
	Name string

	// Column is the exact name of the column in the table.
	Column string
}

// PayloadType says what a payload column of a text type holds. The zero value is read like
// [PayloadText].
type PayloadType string

// A text column holds either plain text or JSON.
const (
	PayloadText PayloadType = "text"
	PayloadJSON PayloadType = "json"
)

// Mapping specifies the column from which each field is read. The zero value reads each field from
// the column of the same name.
type Mapping struct {
	// PayloadType has no effect on a payload column of type json, jsonb or bytea.
	PayloadType PayloadType

	// Time has no effect on an occurred_at column of type timestamptz.
	Time TimeFormat

	// TableColumns has the name and number of each column that the table had when the mapping was
	// made. It decides about the fields that have not been set. If it lists "topic", every row must
	// have that column. If it does not, the field has no column, even if the table gains one of that
	// name later. The event ID and the payload always have a column.
	//
	// If it is empty, each such field is read from its default column, in the rows that have it.
	TableColumns map[string]int

	// FormerColumns lists, by the name of a field or an extra column, what its column was called before, oldest
	// first. A row without the column is read by the newest former name that it has.
	FormerColumns map[string][]string

	// overrides has the columns that were passed to Set. It is nil for a field that has its default
	// column.
	overrides [NumFields]*string
	extra     []ExtraColumn
}

// Set maps the named [Field] to a column, or to none if column is empty. Any other name adds or
// replaces an [ExtraColumn].
//
// It fails if an extra column is empty or would exceed [MaxExtraColumns].
func (m *Mapping) Set(name, column string) error {
	if field, ok := ParseField(name); ok {
		m.overrides[field] = &column
		return nil
	}

	if column == "" {
		return errors.New("cannot map column: its name is empty")
	}
	// Copies of the mapping share the slice, so it must not be changed in place.
	others := slices.DeleteFunc(slices.Clone(m.extra), func(extra ExtraColumn) bool { return extra.Name == name })

	if len(others) == MaxExtraColumns {
		return fmt.Errorf("cannot map column: at most %d extra columns are allowed", MaxExtraColumns)
	}

	m.extra = append(others, ExtraColumn{Name: name, Column: column})

	return nil
}

// Column returns the column of a field, or "" if the field has none.
func (m Mapping) Column(f Field) string {
	if m.IsSet(f) {
		return *m.overrides[f]
	}

	return m.DefaultColumn(f)
}

// DefaultColumn returns the column that a field has unless it is set, or "" if there is none.
func (m Mapping) DefaultColumn(f Field) string {
	_, existed := m.TableColumns[f.String()]
	isEssential := f == FieldEventID || f == FieldPayload

	if existed || isEssential || len(m.TableColumns) == 0 {
		return f.String()
	}

	return ""
}

// Columns returns the column of each field that has one, and the extra columns.
func (m Mapping) Columns() []ExtraColumn {
	var columns []ExtraColumn

	for f := range Field(NumFields) {
		if column := m.Column(f); column != "" {
			columns = append(columns, ExtraColumn{Name: f.String(), Column: column})
		}
	}

	return append(columns, m.extra...)
}

// OriginalColumn returns what the column of a field or an extra column was called before any rename.
func (m Mapping) OriginalColumn(name string) string {
	if former := m.FormerColumns[name]; len(former) > 0 {
		return former[0]
	}

	for _, mapped := range m.Columns() {
		if mapped.Name == name {
			return mapped.Column
		}
	}

	return ""
}

// IsSet reports whether [Mapping.Set] has been called for the field.
func (m Mapping) IsSet(f Field) bool {
	return m.overrides[f] != nil
}

// IsZero reports whether no column has been set.
func (m Mapping) IsZero() bool {
	return m.overrides == [NumFields]*string{} && len(m.extra) == 0
}

// Explicit reports whether [Mapping.Set] or TableColumns names a column for the field. Such a column must exist.
func (m Mapping) Explicit(f Field) bool {
	return m.Column(f) != "" && (m.IsSet(f) || len(m.TableColumns) > 0)
}

// Extra returns the extra columns in the order of [Event.Extra]. The caller must not modify them.
func (m Mapping) Extra() []ExtraColumn { return m.extra }

// ExtraIndex returns the index for [Event.Extra] of the named extra column, and whether it exists.
func (m Mapping) ExtraIndex(name string) (int, bool) {
	i := slices.IndexFunc(m.extra, func(extra ExtraColumn) bool { return extra.Name == name })
	return i, i >= 0
}

package catalog

import "slices"

// Column is a column of a [Table].
type Column struct {
	Name string

	// Number is pg_attribute.attnum, which a rename does not change.
	Number int

	// Type is written as in SQL, and Category is its pg_type.typcategory.
	Type     string
	Category string

	// BaseType is Type without modifiers, or the type that a domain is based on.
	BaseType string

	NotNull bool

	// HasDefault reports whether the column gets a value if an INSERT omits it.
	HasDefault bool

	// IsUnique reports whether the column is the first key of a valid unique index on all rows. Any
	// other keys must be partition keys, which PostgreSQL requires in such an index: a table that is
	// partitioned by created_at can have UNIQUE (id, created_at), but not UNIQUE (id).
	IsUnique bool

	// HasSequence reports whether this is an identity column, or its default uses a sequence.
	HasSequence bool

	// Generated is pg_attribute.attgenerated, which is empty for an ordinary column.
	Generated string
}

// IsTimestamp reports whether the column is a timestamp, with or without a time zone.
func (c Column) IsTimestamp() bool {
	return c.BaseType == TypeTimestamp || c.BaseType == TypeTimestampTZ
}

// Values of Column.Category. PostgreSQL files json, jsonb and bytea under "user-defined".
const (
	CategoryBoolean     = "B"
	CategoryDateTime    = "D"
	CategoryString      = "S"
	CategoryUserDefined = "U"
)

// Values of Column.BaseType.
const (
	TypeSmallint    = "smallint"
	TypeInteger     = "integer"
	TypeBigint      = "bigint"
	TypeUUID        = "uuid"
	TypeTimestamp   = "timestamp without time zone"
	TypeTimestampTZ = "timestamp with time zone"
)

// IsNumber reports whether a base type is a number that can hold a Unix time, and so can serve as
// occurred_at. smallint is too small for that, and real is too imprecise.
func IsNumber(baseType string) bool {
	return slices.Contains([]string{TypeInteger, TypeBigint, "numeric", "double precision"}, baseType)
}

// Values of Column.Generated.
const (
	GeneratedStored  = "s"
	GeneratedVirtual = "v"
)

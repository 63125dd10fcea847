package decode

import "github.com/jackc/pgx/v5/pgtype"

// TypeKind groups column types whose text format is interpreted alike. A domain has the kind of its
// base type.
type TypeKind uint8

// The kinds, and the PostgreSQL types that belong to them.
const (
	KindOther       TypeKind = iota // text, and every type not listed below
	KindJSON                        // json, jsonb
	KindPadded                      // char(n), whose trailing spaces are removed as by a cast to text
	KindBytea                       // bytea
	KindUUID                        // uuid
	KindInteger                     // smallint, integer, bigint, oid
	KindFloat                       // real, double precision
	KindTimestampTZ                 // timestamp with time zone
	KindTimestamp                   // timestamp without time zone
	KindDate                        // date
	KindJSONText                    // a text payload under [PayloadJSON], which PostgreSQL has not validated
)

// kindByOID returns the kind of a built-in type.
func kindByOID(oid uint32) TypeKind {
	switch oid {
	case pgtype.JSONOID, pgtype.JSONBOID:
		return KindJSON
	case pgtype.BPCharOID:
		return KindPadded
	case pgtype.ByteaOID:
		return KindBytea
	case pgtype.UUIDOID:
		return KindUUID
	case pgtype.Int2OID, pgtype.Int4OID, pgtype.Int8OID, pgtype.OIDOID:
		return KindInteger
	case pgtype.Float4OID, pgtype.Float8OID:
		return KindFloat
	case pgtype.TimestamptzOID:
		return KindTimestampTZ
	case pgtype.TimestampOID:
		return KindTimestamp
	case pgtype.DateOID:
		return KindDate
	default:
		return KindOther
	}
}

// kindByName returns the kind of the built-in type with the given pg_type.typname.
func kindByName(name string) TypeKind {
	builtin, ok := pgtype.NewMap().TypeForName(name)
	if !ok {
		return KindOther
	}

	return kindByOID(builtin.OID)
}

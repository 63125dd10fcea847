package decodetest

import (
	"encoding/binary"
	"math"
	"time"

	"github.com/jackc/pglogrepl"

	"github.com/outbox-cdc/outbox-cdc/decode"
)

// Begin returns a Begin message.
func Begin(commitLSN pglogrepl.LSN, commitTime time.Time, xid uint32) []byte {
	msg := []byte{byte(pglogrepl.MessageTypeBegin)}
	msg = binary.BigEndian.AppendUint64(msg, uint64(commitLSN))
	msg = appendTime(msg, commitTime)

	return binary.BigEndian.AppendUint32(msg, xid)
}

const noFlags = 0

// Commit returns a Commit message.
func Commit(commitLSN, commitEndLSN pglogrepl.LSN, commitTime time.Time) []byte {
	msg := []byte{byte(pglogrepl.MessageTypeCommit), noFlags}
	msg = binary.BigEndian.AppendUint64(msg, uint64(commitLSN))
	msg = binary.BigEndian.AppendUint64(msg, uint64(commitEndLSN))

	return appendTime(msg, commitTime)
}

// Relation returns the Relation message of a table without a primary key.
func Relation(relation decode.Relation) []byte {
	const (
		defaultReplicaIdentity = 'd'
		noTypeModifier         = math.MaxUint32
	)

	msg := []byte{byte(pglogrepl.MessageTypeRelation)}
	msg = binary.BigEndian.AppendUint32(msg, relation.OID)
	msg = appendString(msg, relation.Schema)
	msg = appendString(msg, relation.Name)
	msg = append(msg, defaultReplicaIdentity)
	msg = binary.BigEndian.AppendUint16(msg, uint16(len(relation.Columns)))

	for _, column := range relation.Columns {
		msg = append(msg, noFlags)
		msg = appendString(msg, column.Name)
		msg = binary.BigEndian.AppendUint32(msg, column.TypeOID)
		msg = binary.BigEndian.AppendUint32(msg, noTypeModifier)
	}

	return msg
}

// Insert returns an Insert message with values in text format. A nil value is NULL.
func Insert(relationOID uint32, values ...[]byte) []byte {
	const newTuple = 'N'

	msg := []byte{byte(pglogrepl.MessageTypeInsert)}
	msg = binary.BigEndian.AppendUint32(msg, relationOID)
	msg = append(msg, newTuple)
	msg = binary.BigEndian.AppendUint16(msg, uint16(len(values)))

	for _, value := range values {
		if value == nil {
			msg = append(msg, pglogrepl.TupleDataTypeNull)
			continue
		}

		msg = append(msg, pglogrepl.TupleDataTypeText)
		msg = binary.BigEndian.AppendUint32(msg, uint32(len(value)))
		msg = append(msg, value...)
	}

	return msg
}

func appendString(msg []byte, s string) []byte {
	msg = append(msg, s...)
	return append(msg, 0)
}

// appendTime appends microseconds since 2000-01-01 UTC.
func appendTime(msg []byte, t time.Time) []byte {
	const epochMicros = 946684800 * 1_000_000
	return binary.BigEndian.AppendUint64(msg, uint64(t.UnixMicro()-epochMicros))
}

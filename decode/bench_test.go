package decode_test

import (
	"testing"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/test/decodetest"
)

// BenchmarkDecode measures the Insert message of one outbox row.
func BenchmarkDecode(b *testing.B) {
	for name, mapping := range map[string]string{"plain": "", "extra": "tenant=topic,who=traceparent"} {
		b.Run(name, func(b *testing.B) {
			decoder := decoderInTransaction(b, decode.Config{Table: outbox, Mapping: mustMap(mapping)})
			row := standardRow()

			b.SetBytes(int64(len(row)))
			b.ReportAllocs()

			for b.Loop() {
				if _, err := decoder.Decode(row); err != nil {
					b.Fatal(err)
				}
			}
		})
	}
}

// BenchmarkDecodeTransaction measures a whole transaction with one row.
func BenchmarkDecodeTransaction(b *testing.B) {
	decoder := decode.New(decode.Config{Table: outbox})
	mustDecode(b, decoder, relationMessage("outbox", standardColumns))

	messages := [][]byte{
		decodetest.Begin(100, commitTime, xid),
		standardRow(),
		decodetest.Commit(100, 130, commitTime),
	}
	b.ReportAllocs()

	for b.Loop() {
		for _, msg := range messages {
			if _, err := decoder.Decode(msg); err != nil {
				b.Fatal(err)
			}
		}
	}
}

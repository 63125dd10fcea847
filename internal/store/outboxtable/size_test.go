package outboxtable_test

import (
	"fmt"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/decode"
)

func TestRowsAreMeasuredAsTheSlotSendsThem(t *testing.T) {
	t.Parallel()

	// The event ID and the event type take one byte each. As text, bytea has a prefix of two.
	for payloadType, largest := range map[string]int{"text": decode.MaxEventBytes - 2, "bytea": (decode.MaxEventBytes - 4) / 2} {
		t.Run(payloadType, func(t *testing.T) {
			f, table := newTableWithPayload(t, "int", payloadType)

			for id, payloadBytes := range []int{largest, largest + 1} {
				f.Exec(fmt.Sprintf("INSERT INTO outbox (event_id, event_type, payload) VALUES (%d, 'e', repeat('x', %d)::%s)",
					id, payloadBytes, payloadType))

				events, err := table.ReadRows(f.Context(), f.Conn, []string{fmt.Sprint(id)})
				if err != nil {
					t.Fatal(err)
				}

				event := events[0]
				wantOversized := payloadBytes > largest
				isOversized := event.OversizedBytes > decode.MaxEventBytes
				hasPayload := event.Value(decode.FieldPayload) != nil

				if isOversized != wantOversized || hasPayload == wantOversized {
					t.Errorf("a payload of %d bytes: oversized is %t, and having a payload is %t", payloadBytes, isOversized, hasPayload)
				}
				if got := string(event.Value(decode.FieldEventType)); got != "e" {
					t.Errorf("the event type is %q, want it retained", got)
				}
			}
		})
	}
}

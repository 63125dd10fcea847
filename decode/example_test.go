package decode_test

import (
	"encoding/hex"
	"fmt"

	"github.com/outbox-cdc/outbox-cdc/decode"
)

func Example() {
	// A real program receives these messages from a replication.Stream.
	messages := []string{
		"4200000000016b3748000000000000000000000007",                           // Begin
		"52000040107075626c6963006f7574626f78006400010069640000000019ffffffff", // Relation public.outbox (id text)
		"49000040104e000174000000026531",                                       // Insert ('e1')
		"430000000000016b374800000000016b37780000000000000000",                 // Commit
	}

	cfg := decode.Config{
		Table:     decode.TableName{Schema: "public", Name: "outbox"},
		Timelines: decode.Timelines{Current: 1},
	}
	if err := cfg.Mapping.Set("event_id", "id"); err != nil {
		panic(err)
	}

	decoder := decode.New(cfg)

	for _, text := range messages {
		msg, _ := hex.DecodeString(text)

		change, err := decoder.Decode(msg)
		if err != nil {
			panic(err)
		}

		switch change.Kind {
		case decode.ChangeEvent:
			fmt.Printf("event %s at %s\n", change.Event.Value(decode.FieldEventID), change.Event.Position)
		case decode.ChangeCommit:
			fmt.Println("once it is delivered, confirm", change.CommitEndLSN)
		case decode.ChangeNone:
		}
	}

	// Output:
	// event e1 at 1:0/16B3748:0
	// once it is delivered, confirm 0/16B3778
}

func ExampleTableName() {
	table := decode.TableName{Schema: "Billing-EU", Name: "order"}

	fmt.Println("reading", table)
	fmt.Println("SELECT * FROM", table.Sanitize())

	// Output:
	// reading "Billing-EU".order
	// SELECT * FROM "Billing-EU"."order"
}

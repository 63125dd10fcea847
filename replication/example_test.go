package replication_test

import (
	"context"
	"fmt"
	"os"
	"time"

	"github.com/outbox-cdc/outbox-cdc/replication"
)

// This example watches the publication "outbox" for ten seconds. It uses a temporary slot, so it
// does not have to confirm anything.
func Example() {
	ctx := context.Background()

	conn, err := replication.Connect(ctx, replication.Config{URL: os.Getenv("DATABASE_URL")}, "example")
	if err != nil {
		panic(err)
	}
	defer conn.Close()

	slot, err := conn.CreateTemporarySlot(ctx)
	if err != nil {
		panic(err)
	}

	stream, err := conn.Start(ctx, replication.StartOptions{Slot: slot, Publication: "outbox"})
	if err != nil {
		panic(err)
	}
	defer stream.Close()

	deadline := time.Now().Add(10 * time.Second)
	for time.Now().Before(deadline) {
		frame, err := stream.Receive(deadline)
		if err != nil {
			panic(err)
		}

		if frame.Kind == replication.FrameData {
			fmt.Printf("pgoutput message %c at %s\n", frame.Data[0], frame.SentLSN)
		}
	}
}

func ExampleConnect_unsupportedOption() {
	cfg := replication.Config{URL: "host=localhost gssencmode=require"}

	_, err := replication.Connect(context.Background(), cfg, "example")
	fmt.Println(err)

	// Output: unsupported connection option gssencmode
}

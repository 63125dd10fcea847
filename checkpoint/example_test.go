package checkpoint_test

import (
	"fmt"

	"github.com/outbox-cdc/outbox-cdc/checkpoint"
)

func Example() {
	tracker := checkpoint.New(0x100)

	// A transaction with two events arrives. Its commit record ends at 0/200.
	tracker.Event()
	tracker.Event()
	tracker.End(0x200)

	tracker.Finish(1)
	fmt.Println("one acknowledged:", tracker.ConfirmableLSN())

	tracker.Finish(1)
	fmt.Println("both acknowledged:", tracker.ConfirmableLSN())

	// Output:
	// one acknowledged: 0/100
	// both acknowledged: 0/200
}

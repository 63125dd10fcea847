package cli

import (
	"context"
	"time"

	urfave "github.com/urfave/cli/v2"
)

const waitDescription = `Exits with 0 once the delivery of every event that was committed before the call is recorded.
After --timeout, wait prints the cause of the delay, and exits with 1.

It exits with 3 if events are missing or lost. If a dead letter is open, it waits for all other events,
and then exits with 3.`

type waitCommand struct {
	timeout time.Duration
}

func newWaitCommand() command {
	c := &waitCommand{timeout: 30 * time.Second}

	return command{
		name:        "wait",
		summary:     "wait until all events committed so far are delivered",
		description: waitDescription,

		namesUncovered:   true,
		natsRetryTimeout: &c.timeout,

		run: c.run,
		flags: []urfave.Flag{
			valueFlag(&c.timeout, "timeout", "30s", parseDuration, "maximum `DURATION` to wait"),
		},

		examples: []example{
			{"Wait for up to five minutes", "wait --timeout 5m"},
		},
	}
}

func (c *waitCommand) run(ctx context.Context, inv *invocation) error {
	if err := inv.app.Wait(ctx, c.timeout); err != nil {
		return err
	}

	return inv.out.printRaw("all events committed so far are delivered\n")
}

package cli

import (
	"context"
	"time"

	urfave "github.com/urfave/cli/v2"
)

const waitDescription = `A row counts as delivered when it has a receipt. Exits with 1 after --timeout, giving the cause that
status reports. Exits with 3 if events are missing or lost or, once everything else is delivered, if a dead
letter is open.`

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

package cli

import (
	"context"
	"strconv"
	"strings"

	"github.com/outbox-cdc/outbox-cdc/internal/admin/show"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
)

const defaultShowLimit = 20

const showDescription = `Prints the newest matching events without their payloads, oldest first. The state of an event is
waiting, delivered, missing, dead-letter, held, lost, orphaned or skipped. If the row of an event has
been pruned, you can find the event only by its ID.

"acknowledged" does not mean that the consumer's handler succeeded. A consumer also acknowledges an
event that it has set aside, as package inbox does in the table inbox_dead_letter.

show exits with 3 if nothing matches. If it cannot read the stream, it prints what PostgreSQL knows.
It then exits with 1 if NATS is unreachable, and with 3 if the stream is missing.`

type showCommand struct {
	events eventFlags
	limit  int
}

func newShowCommand() command {
	c := &showCommand{limit: defaultShowLimit}
	limitFlag := valueFlag(&c.limit, "limit", strconv.Itoa(defaultShowLimit), parseCount, "maximum `NUMBER` of events")

	return command{
		name:        "show",
		summary:     "show where an event is, and which consumers have acknowledged it",
		description: showDescription,
		synopsis:    "(--event-id ID... | --aggregate TYPE/ID)",
		acceptsIDs:  true,
		acceptsJSON: true,
		run:         c.run,
		flags:       append(c.events.flags(), limitFlag),

		natsRetryTimeout: noNATSRetry,

		examples: []example{
			{"Find the events of one order", "show --aggregate order/42"},
			{"Find one event", "show --event-id 0b7e4f0a-6c1d-4e52-9a37-5d2f8c1b9e64"},
		},
	}
}

func (c *showCommand) run(ctx context.Context, inv *invocation) error {
	selection := c.events.selection(inv)
	if byID := len(selection.EventIDs) > 0; byID == (selection.AggregateType != "") {
		return fault.NewUsage("show requires either --event-id or --aggregate", "outbox-cdc show --help")
	}

	events, showErr := inv.app.Show(ctx, show.Options{Selection: selection, Limit: c.limit})
	if len(events) == 0 {
		return showErr
	}

	var blocks []string
	for _, event := range events {
		blocks = append(blocks, formatEvent(event))
	}

	if mayBeTruncated := len(events) == c.limit && len(selection.EventIDs) != c.limit; mayBeTruncated {
		blocks = append(blocks, "There may be older events; --limit shows more.\n")
	}

	if err := inv.out.printResult(map[string]any{"events": events}, strings.Join(blocks, "\n")); err != nil {
		return err
	}

	return showErr
}

func formatEvent(event *show.Event) string {
	fields := &fieldList{indent: "  ", labelWidth: 11}

	if event.Reason != "" {
		fields.add("reason", event.Reason)
	}
	if event.AggregateID != nil {
		fields.add("aggregate", strings.TrimPrefix(textOr(event.AggregateType, "")+"/"+*event.AggregateID, "/"))
	}

	fields.addKnown("event type", event.EventType)
	fields.addKnown("occurred at", event.OccurredAt)
	fields.addKnown("subject", event.Subject)

	if event.StoredAt != nil {
		fields.addf("stored", "%s, sequence %s", formatTime(*event.StoredAt), textOr(event.Sequence, "unknown"))
	}

	if event.AcceptedAt != nil {
		fields.addf("accepted", "%s, by role %s", formatTime(*event.AcceptedAt), textOr(event.AcceptedBy, "unknown"))
	}

	for _, consumer := range event.Consumers {
		fields.addf("consumer", "%s: %s", consumer.Name, formatAcknowledged(consumer.Acknowledged))
	}

	if event.Hint != "" {
		fields.add("next step", event.Hint)
	}

	return printable(event.EventID) + ": " + string(event.State) + "\n" + fields.String()
}

func formatAcknowledged(acknowledged *bool) string {
	switch {
	case acknowledged == nil:
		return "unknown"
	case *acknowledged:
		return "acknowledged"
	default:
		return "not acknowledged"
	}
}

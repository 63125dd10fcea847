package cli

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/dustin/go-humanize/english"
	urfave "github.com/urfave/cli/v2"

	"github.com/outbox-cdc/outbox-cdc/internal/receipt"
	"github.com/outbox-cdc/outbox-cdc/internal/status"
)

const watchInterval = time.Second

const statusDescription = `Does not require a running forwarder. Exits with 0 if events are being delivered or none are waiting,
with 1 after a transient failure, and with 3 if operator action is required.`

type statusCommand struct {
	watch bool
}

func newStatusCommand() command {
	c := &statusCommand{}

	return command{
		name:        "status",
		summary:     "show the delivery state, lag and problems",
		description: statusDescription,
		flags:       []urfave.Flag{boolFlag(&c.watch, "watch", "refresh every second")},
		acceptsJSON: true,
		run:         c.run,
	}
}

func (c *statusCommand) run(ctx context.Context, inv *invocation) error {
	reader := newStatusReader(inv)
	defer reader.Close()

	if c.watch {
		return watchStatus(ctx, reader, inv.out)
	}

	doc := reader.Read(ctx)
	if err := inv.out.printResult(doc, formatStatus(doc)); err != nil {
		return err
	}

	return doc.Fault()
}

func newStatusReader(inv *invocation) *status.Reader {
	return &status.Reader{
		Outbox:          inv.target.Outbox,
		Postgres:        inv.target.Postgres,
		NATS:            inv.target.NATS,
		CompleteCommand: inv.out.completeHint,
		MaxIncidentIDs:  receipt.ManyIDs,
	}
}

func watchStatus(ctx context.Context, reader *status.Reader, out *console) error {
	ticker := time.NewTicker(watchInterval)
	defer ticker.Stop()

	for {
		doc := reader.Read(ctx)
		if ctx.Err() != nil {
			return nil // A signal is the normal way to stop watching.
		}

		if err := printStatusUpdate(out, doc); err != nil {
			return err
		}

		select {
		case <-ctx.Done():
			return nil
		case <-ticker.C:
		}
	}
}

func printStatusUpdate(out *console, doc status.Document) error {
	if out.json {
		return out.printJSONLine(doc)
	}

	return out.printFrame(formatStatus(doc))
}

func formatStatus(doc status.Document) string {
	var summary strings.Builder

	fmt.Fprintf(&summary, "%s\n%s\n", doc.Summary(), doc.Verdict.Detail)
	if next := doc.Verdict.Next; next != nil {
		fmt.Fprintf(&summary, "%s\n  %s\n", next.Text, next.Command)
	}

	fields := &fieldList{indent: "  ", labelWidth: 13}
	addProgressFields(fields, doc)
	addServerFields(fields, doc)

	return printableLines(summary.String()) + "\n" + fields.String() + formatIncidents(doc.Incidents)
}

func addProgressFields(fields *fieldList, doc status.Document) {
	fields.addf("state", "%s", doc.State)

	if since := doc.Verdict.Since; since != nil {
		elapsed := max(0, doc.At.Sub(*since))
		fields.addf("since", "%s, %s", formatTime(*since), status.FormatSeconds(elapsed.Seconds()))
	}

	fields.add("waiting", textOr(doc.WaitingEvents, "unknown"))

	if owed := doc.OwedEvents; owed != nil && *owed > 0 {
		fields.addf("owed", "%d", *owed)
	}
	if isPositive(doc.OldestSeconds) {
		fields.add("oldest", status.FormatSeconds(*doc.OldestSeconds))
	}
	if isPositive(doc.EventsPerSecond) {
		fields.add("rate", status.FormatRate(*doc.EventsPerSecond))
	}
	if isPositive(doc.CatchUpSeconds) {
		fields.add("caught up in", status.FormatSeconds(*doc.CatchUpSeconds))
	}
}

func addServerFields(fields *fieldList, doc status.Document) {
	if doc.Slot.Exists {
		fields.add("leader", textOr(doc.Leader, "none"))
		fields.add("standbys", listOrNone(doc.Standbys))
		fields.add("slot", formatSlot(doc.Slot))
		fields.addf("publication", "%s: %s", doc.Publication.Name, listOrNone(doc.Publication.Tables))
	}

	if stream := doc.Stream; stream.Messages != nil {
		messages := english.Plural(int(*stream.Messages), "message", "")
		size := bytesOr(stream.Bytes, "?")

		fields.addf("stream", "%s: %s, %s, last sequence %d", stream.Name, messages, size, *stream.LastSequence)
		fields.addf("publishing", "%s mode", textOr(stream.Mode, "unknown"))
	}

	if event := doc.LastEvent; event != nil {
		fields.addf("last event", "%s on %s, at %s", event.EventID, event.Subject, formatTime(event.StoredAt))
	}

	fields.add("dead letters", textOr(doc.DeadLetters, "unknown"))
}

func isPositive(value *float64) bool {
	return value != nil && *value > 0
}

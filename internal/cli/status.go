package cli

import (
	"cmp"
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/dustin/go-humanize/english"
	urfave "github.com/urfave/cli/v2"

	"github.com/outbox-cdc/outbox-cdc/internal/app"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/printable"
	"github.com/outbox-cdc/outbox-cdc/internal/status"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

const watchInterval = time.Second

const statusDescription = `Reads PostgreSQL and NATS directly, so it also works if no forwarder is running. --json prints more
details, such as LSNs, the publishing mode and the settings of the outbox.

status exits with 0 if a leader is delivering events, and with 3 if an operator has to act. It exits
with 1 if no forwarder is running, a server is unreachable, delivery has stalled, or the state is unknown.

If the database has several outboxes and you omit --slot, status prints one line for each outbox, and
exits with the highest of their codes.`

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

		examples: []example{
			{"See whether events are being delivered", "status"},
			{"Follow a failover", "status --watch"},
		},
	}
}

func (c *statusCommand) run(ctx context.Context, inv *invocation) error {
	reader, err := inv.app.NewStatusReader(ctx)
	if err != nil {
		return err
	}
	defer reader.Close()

	if c.watch {
		return watchStatus(ctx, reader, inv.out)
	}

	result, err := reader.Read(ctx)
	if err != nil {
		return err
	}

	document, text := renderStatus(result)
	if result.IsList {
		return cmp.Or(inv.out.printResult(document, text), result.Fault())
	}

	return inv.out.printReport(document, text, result.Fault())
}

func watchStatus(ctx context.Context, reader *app.StatusReader, out *console) error {
	ticker := time.NewTicker(watchInterval)
	defer ticker.Stop()

	for {
		result, err := reader.Read(ctx)
		if ctx.Err() != nil {
			return nil // A signal is the normal way to stop watching.
		}

		if err != nil {
			return err
		}

		if document, text := renderStatus(result); out.json {
			err = out.printJSONLine(document)
		} else {
			err = out.printFrame(text)
		}
		if err != nil {
			return err
		}

		select {
		case <-ctx.Done():
			return nil
		case <-ticker.C:
		}
	}
}

// renderStatus returns the status in both forms: the document for --json, and the text.
func renderStatus(result app.Status) (document any, text string) {
	if !result.IsList {
		return result.Documents[0], formatStatus(result.Documents[0])
	}

	lines := &fieldList{}
	for _, doc := range result.Documents {
		lines.labelWidth = max(lines.labelWidth, len(doc.Slot.Name)+1)
	}

	for _, doc := range result.Documents {
		lines.add(doc.Slot.Name, doc.Summary())
	}

	return map[string]any{"outboxes": result.Documents}, lines.String()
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

	return printable.Lines(summary.String()) + "\n" + fields.String() + formatDamage(doc.Damage)
}

func addProgressFields(fields *fieldList, doc status.Document) {
	fields.add("verdict", doc.Verdict.Code)

	if since := doc.Verdict.Since; since != nil {
		elapsed := max(0, doc.At.Sub(*since))
		fields.addf("since", "%s, %s", formatTime(*since), status.FormatSeconds(elapsed.Seconds()))
	}

	// The few events that are being published at any moment are not waiting for anything.
	if count := doc.WaitingEvents; count != nil && *count > 0 && !doc.HasBacklog {
		fields.addf("in transit", "%d", *count)
	} else {
		fields.add("waiting", textOr(count, "unknown"))
	}

	if queued := doc.QueuedEvents; queued != nil && *queued > 0 {
		fields.addf("queued", "%d, to be published from the table", *queued)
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

func addForwarderFields(fields *fieldList, doc status.Document) {
	// During a NATS outage no forwarder holds the slot or stands by, but "none" would suggest that they are gone.
	if isAnyReady := doc.Leader != nil || len(doc.Standbys) > 0; isAnyReady || len(doc.NotReady) == 0 {
		fields.add("leader", textOr(doc.Leader, "none"))
		fields.add("standbys", listOrNone(doc.Standbys))
	}

	if len(doc.NotReady) > 0 {
		fields.addf("forwarders", "%s: running, but not ready", strings.Join(doc.NotReady, ", "))
	}
}

func addServerFields(fields *fieldList, doc status.Document) {
	if doc.Slot.Exists {
		addForwarderFields(fields, doc)
		fields.add("slot", formatSlot(doc.Slot))
	}

	if fault.Code(doc.Verdict.Code).Component() == fault.ComponentPublication {
		fields.addf("publication", "%s: %s", doc.Publication.Name, listOrNone(doc.Publication.Tables))
	}

	if stream := doc.Stream; stream.Messages != nil {
		messages := english.Plural(int(*stream.Messages), "message", "")
		size := bytesOr(stream.Bytes, "?")

		fields.addf("stream", "%s: %s, %s, last sequence %d", stream.Name, messages, size, *stream.LastSequence)
	}

	if deleted := doc.Stream.DeletedMessages; deleted != nil && *deleted > 0 {
		verify := strings.TrimSpace("outbox-cdc verify " + doc.Definition.Selector)

		fields.addf("deleted", "%s; to see whether events are missing, run: %s", english.Plural(int(*deleted), "message", ""), verify)
	}

	if mode := doc.Stream.Mode; mode != nil && *mode == sink.ModeSingle {
		fields.addf("publishing", "%s mode: one event at a time, which is slow", *mode)
	}

	for _, consumer := range doc.Consumers {
		fields.addf("consumer", "%s: backlog of %s", consumer.Name, english.Plural(int(consumer.Backlog), "message", ""))
	}

	if event := doc.LastEvent; event != nil {
		fields.addf("last event", "%s on %s, at %s", event.EventID, event.Subject, formatTime(event.StoredAt))
	}

	fields.add("dead letters", textOr(doc.DeadLetters, "unknown"))
	fields.add("held events", textOr(doc.HeldEvents, "unknown"))

	if failure := doc.RetentionFailure; failure != nil {
		fields.addf("retention", "failing: %s", failure.Reason)
		fields.add("", failure.Hint)
	}

	if failover := doc.LastFailover; failover != nil {
		fields.addf("last failover", "%s, %s", formatTime(failover.At), failover.Text)
	}
}

func isPositive(value *float64) bool {
	return value != nil && *value > 0
}

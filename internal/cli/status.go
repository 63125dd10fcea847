package cli

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"os"
	"strings"
	"time"

	"github.com/dustin/go-humanize/english"
	"github.com/mitchellh/go-wordwrap"
	urfave "github.com/urfave/cli/v2"
	"golang.org/x/term"

	"github.com/outbox-cdc/outbox-cdc/internal/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/status"
)

func (o *options) statusCommand() *urfave.Command {
	var watch bool
	return o.command("status", "is it delivering, how far behind, what needs attention",
		"It needs no running forwarder. Exit code 0: delivering, or nothing waits. 1: events wait, but it may pass.\n3: a person must act.",
		func(ctx context.Context) error {
			reader := o.statusReader()
			defer reader.Close()
			if watch {
				return o.watchStatus(ctx, reader)
			}
			d := reader.Read(ctx)
			return cmp.Or(o.print(d, "%s", statusText(d)), d.Fault())
		},
		boolean(&watch, "watch", "repeat every second"), o.jsonFlag())
}

func (o *options) statusReader() *status.Reader {
	return &status.Reader{Outbox: o.Outbox, Postgres: o.postgres, NATS: o.nats, DetectSource: o.DetectSource}
}

func (o *options) watchStatus(ctx context.Context, reader *status.Reader) (err error) {
	for every := time.Tick(time.Second); err == nil; {
		d := reader.Read(ctx)
		width, height, _ := term.GetSize(int(os.Stdout.Fd())) // some terminals have no size
		switch {
		case ctx.Err() != nil:
			return nil //nolint:nilerr // we were told to stop
		case o.json:
			err = json.NewEncoder(o.stdout).Encode(d)
		case term.IsTerminal(int(os.Stdout.Fd())):
			err = printf(o.stdout, "%s", screen(statusText(d), cmp.Or(width, 80), cmp.Or(height, 24)))
		default:
			err = printf(o.stdout, "%s\n", statusText(d))
		}
		select {
		case <-ctx.Done():
		case <-every:
		}
	}
	return err
}

// screen returns what draws text from the top of a terminal, as much as fits. Writing over the old text does not flicker.
func screen(text string, width, height int) string {
	const home, clearLine, clearBelow = "\x1b[H", "\x1b[K", "\x1b[J"
	lines := strings.Split(wordwrap.WrapString(text, uint(width-1)), "\n")
	for i, line := range lines {
		lines[i] = fmt.Sprintf("%.*s", width-1, line) // a word may be longer than a line
	}
	return home + strings.Join(lines[:min(len(lines), height)], clearLine+"\n") + clearBelow
}

func statusText(d status.Document) string {
	var b strings.Builder
	row := func(name, format string, args ...any) {
		fmt.Fprintf(&b, "  %-14s%s\n", name, printable(fmt.Sprintf(format, args...)))
	}
	figure := func(name string, n *float64, words func(float64) string) {
		if n != nil && *n > 0 {
			row(name, "%s", words(*n))
		}
	}
	if !d.Delivering {
		b.WriteString("Not delivering. ")
	}
	fmt.Fprintf(&b, "%s\n%s\n", d.Verdict.Headline, d.Verdict.Detail)
	if next := d.Verdict.Next; next != nil {
		fmt.Fprintf(&b, "%s\n  %s\n", next.Text, next.Command)
	}
	b.WriteString("\n")
	row("state", "%s", d.State)
	if since := d.Verdict.Since; since != nil {
		row("since", "%s, %s", since.UTC().Format(time.RFC3339), status.Span(max(0, d.At.Sub(*since).Seconds())))
	}
	row("waiting", "%s", textOr(d.WaitingEvents, "unknown"))
	figure("oldest", d.OldestSeconds, status.Span)
	figure("rate", d.EventsPerSecond, status.Rate)
	figure("done in", d.CatchUpSeconds, status.Span)
	if d.Slot.Exists {
		row("leader", "%s", textOr(d.Leader, "none"))
		row("standbys", "%s", listOrNone(d.Standbys))
		row("slot", "%s: %s", d.Slot.Name, slotLine(d.Slot))
		row("publication", "%s: %s", d.Publication.Name, listOrNone(d.Publication.Tables))
	}
	if s := d.Stream; s.Messages != nil {
		messages := english.Plural(int(*s.Messages), "message", "")
		row("stream", "%s: %s, %s, last sequence %d", s.Name, messages, bytesOr(s.Bytes, "?"), *s.LastSequence)
		row("publishing", "%s mode", textOr(s.Mode, "unknown"))
	}
	if e := d.LastEvent; e != nil {
		row("last event", "%s on %s, at %s", e.EventID, e.Subject, e.StoredAt.UTC().Format(time.RFC3339))
	}
	row("dead letters", "%s", textOr(d.DeadLetters, "unknown"))
	return printableLines(b.String())
}

func slotLine(s catalog.Slot) string {
	line := "not in use"
	if s.ActivePID != nil {
		line = fmt.Sprintf("in use by process %d", *s.ActivePID)
	}
	return fmt.Sprintf("%s, confirmed %s, %s behind, keeps %s of WAL (%s)", line, textOr(s.ConfirmedFlushLSN, "nothing"),
		bytesOr(s.LagBytes, "?"), bytesOr(s.RetainedBytes, "?"), textOr(cmp.Or(s.InvalidationReason, s.WALStatus), "unknown"))
}

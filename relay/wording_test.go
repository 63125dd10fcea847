package relay

import (
	"bytes"
	"log/slog"
	"strings"
	"testing"
)

func TestHintsNameFieldsInsteadOfFlags(t *testing.T) {
	t.Parallel()

	words := newWording(Config{Table: "shop.events", Slot: "shop"}.withDefaults())

	tests := map[string]string{
		"outbox-cdc setup":                          "call relay.Setup",
		"outbox-cdc setup --replicas 1":             "set Config.Setup.Replicas to 1 and call relay.Setup",
		"outbox-cdc start --recover # or --source":  "set Config.AutoRecover to true and call relay.Run # or Config.Source",
		"repeat the command with --stream-subjects": "try again with Config.Setup.StreamSubjects",
		"nats stream edit S --max-bytes 1":          "nats stream edit S --max-bytes 1",

		`outbox-cdc setup --backfill-where 'state = '\''new'\'' --slot' --stream S`: `set Config.Setup.BackfillWhere ` +
			`to "state = 'new' --slot", Config.Stream to S and call relay.Setup`,

		// What only the program can do must act on the caller's outbox.
		"outbox-cdc setup --dry-run":  "outbox-cdc setup --dry-run --table shop.events --slot shop",
		"outbox-cdc status --table t": "outbox-cdc status --table t --slot shop",
		"outbox-cdc recover":          "outbox-cdc recover --table shop.events --slot shop # or set Config.AutoRecover",
	}

	for hint, want := range tests {
		if got := words.hint(hint); got != want {
			t.Errorf("%s\n got: %s\nwant: %s", hint, got, want)
		}
	}
}

func TestLogRecordsNameFieldsInsteadOfFlags(t *testing.T) {
	t.Parallel()

	var logs bytes.Buffer

	log := slog.New(rewordingHandler{Handler: slog.NewTextHandler(&logs, nil)})
	log.With("forwarder", "a").Warn("failed", "reason", "--subject", "hint", "outbox-cdc setup", "event_id", "--slot")

	const want = `forwarder=a reason=Config.Subject hint="call relay.Setup" event_id=--slot`
	if !strings.Contains(logs.String(), want) {
		t.Errorf("got %s, want %s", &logs, want)
	}
}

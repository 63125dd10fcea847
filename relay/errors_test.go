package relay_test

import (
	"bytes"
	"context"
	"errors"
	"log/slog"
	"strings"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
	"github.com/outbox-cdc/outbox-cdc/relay"
)

// unreachable is valid, but names no running server.
var unreachable = relay.Config{
	DatabaseURL: "postgres://app:secret@127.0.0.1:1/app",
	NATSURL:     "nats://127.0.0.1:1",
	Logger:      slog.New(slog.DiscardHandler),
}

func TestInvalidConfigNamesTheField(t *testing.T) {
	t.Parallel()

	tests := map[string]func(*relay.Config){
		"DatabaseURL is required": func(c *relay.Config) { c.DatabaseURL = "" },
		"NATSURL is required":     func(c *relay.Config) { c.NATSURL = "" },
		"DatabaseURL":             func(c *relay.Config) { c.DatabaseURL = "postgres://app:secret@x@host/app" },
		"NATSURL":                 func(c *relay.Config) { c.NATSURL = "http://app:secret@host" },
		"NATS.CredsFile":          func(c *relay.Config) { c.NATS.CredsFile = "/missing.creds" },
		"NATS.NKeyFile":           func(c *relay.Config) { c.NATS.NKeyFile = "/missing.nk" },
		"NATS.CAFile":             func(c *relay.Config) { c.NATS.CAFile = "/missing.pem" },
		"NATS.CertFile":           func(c *relay.Config) { c.NATS.KeyFile = "/key.pem" },
		"NATS.InboxPrefix":        func(c *relay.Config) { c.NATS.InboxPrefix = "a.>" },
		"NATS.Domain":             func(c *relay.Config) { c.NATS.Domain = "a.b" },
		"Table":                   func(c *relay.Config) { c.Table = "a.b.c" },
		"Columns":                 func(c *relay.Config) { c.Columns = "event_idd=id" },
		"PayloadType":             func(c *relay.Config) { c.PayloadType = "xml" },
		"Slot":                    func(c *relay.Config) { c.Slot = "Upper" },
		"Stream":                  func(c *relay.Config) { c.Stream = "a.b" },
		"Subject":                 func(c *relay.Config) { c.Subject = "outbox.{nothing}" },
		"Format":                  func(c *relay.Config) { c.Format = "avro" },
		"OnPoison":                func(c *relay.Config) { c.OnPoison = "skip" },
		"MaxInFlight":             func(c *relay.Config) { c.MaxInFlight = 1 << 20 },
		"Retention":               func(c *relay.Config) { c.Retention = -1 },
		"Setup.Backfill":          func(c *relay.Config) { c.Setup = relay.SetupConfig{Backfill: "all", BackfillWhere: "sent"} },
		"Setup.StreamSubjects":    func(c *relay.Config) { c.Setup.StreamSubjects = []string{">"} },
	}

	for field, spoil := range tests {
		cfg := unreachable
		spoil(&cfg)

		for _, call := range []func(context.Context, relay.Config) error{relay.Setup, relay.Run} {
			err := call(testenv.Context(t, testenv.Timeout), cfg)
			if !errors.Is(err, relay.ErrInvalidConfig) {
				t.Fatalf("%s: got %v, want ErrInvalidConfig", field, err)
			}

			text := err.Error()
			saysTooMuch := strings.Contains(text, "--") || strings.Contains(text, "secret")

			if !strings.Contains(text, "Config."+field) || saysTooMuch {
				t.Errorf("%s: got %q, want the field's name, and no flag or password", field, text)
			}
		}
	}
}

func TestUnreachableServerIsTransient(t *testing.T) {
	t.Parallel()

	err := relay.Setup(t.Context(), unreachable)

	isPermanent := errors.Is(err, relay.ErrInvalidConfig) || errors.Is(err, relay.ErrOperatorAction)
	if err == nil || isPermanent {
		t.Errorf("got %v, want a transient error", err)
	}
}

func TestMissingSetupRequiresAnOperator(t *testing.T) {
	t.Parallel()

	var logs bytes.Buffer

	cfg := newConfig(t)
	cfg.Logger = slog.New(slog.NewTextHandler(&logs, nil))

	err := relay.Run(testenv.Context(t, testenv.Timeout), cfg)

	failure, ok := errors.AsType[*relay.Error](err)
	if !ok || !errors.Is(err, relay.ErrOperatorAction) {
		t.Fatalf("got %v, want ErrOperatorAction", err)
	}
	if failure.Code != "stream-missing" || !strings.HasPrefix(failure.Hint, "call relay.Setup") {
		t.Errorf("got code %q and hint %q", failure.Code, failure.Hint)
	}
	if strings.Contains(logs.String(), "outbox-cdc setup") {
		t.Errorf("the log names a command:\n%s", &logs)
	}
}

func TestExistingRowsRequireABackfill(t *testing.T) {
	t.Parallel()

	cfg := newConfig(t)
	cfg.Table = "events"
	cfg.Columns = "debezium"

	testenv.Exec(t, cfg.DatabaseURL, `
		CREATE TABLE events (
			id bigserial PRIMARY KEY, aggregatetype text, aggregateid text, type text, payload jsonb, sent_at timestamptz
		);
		INSERT INTO events (aggregatetype, aggregateid, type, payload, sent_at)
		VALUES ('order', '1', 'Sent', '{}', now()), ('order', '1', 'Unsent', '{}', NULL)`)

	err := relay.Setup(t.Context(), cfg)
	if !errors.Is(err, relay.ErrInvalidConfig) || !strings.Contains(err.Error(), `BackfillWhere to "sent_at IS NULL"`) {
		t.Fatalf("got %v, want ErrInvalidConfig with a suggested backfill", err)
	}

	cfg.Setup.BackfillWhere = "sent_at IS NULL"
	must(t, relay.Setup(t.Context(), cfg))

	start(t, cfg)
	expectEvents(t, cfg, "Unsent")
}

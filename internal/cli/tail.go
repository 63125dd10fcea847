package cli

import (
	"context"
	"encoding/json"
	"unicode/utf8"

	urfave "github.com/urfave/cli/v2"

	"github.com/outbox-cdc/outbox-cdc/internal/forwarder"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

func (o *options) tailCommand() *urfave.Command {
	cfg := forwarder.Config{}
	limit := 0
	return o.command("tail", "print events as they commit",
		"Prints each event that is committed from now on as it would be published: a JSON document on one line, with\n"+
			"subject, headers and body. It reads a slot of its own, and the forwarder does not notice.",
		func(ctx context.Context) error {
			if err := o.findTable(ctx); err != nil {
				return err
			}
			cfg.Outbox, cfg.Postgres = o.Outbox, o.postgres
			var printErr error
			shown := 0
			err := forwarder.Tail(ctx, cfg, o.log, func(m *sink.Message) bool {
				printErr = o.printMessage(m)
				shown++
				return printErr == nil && shown != limit
			})
			if printErr != nil {
				return printErr
			}
			return err
		},
		option(&limit, "limit", "none", "stop after so many events", orNone(between(1, 1<<30))),
		option(&cfg.Format, "format", "envelope", "envelope, payload or cloudevents", sink.ParseFormat), o.jsonFlag())
}

// printMessage prints one line. A body that is no JSON is a string, and binary data is one in base64.
func (o *options) printMessage(m *sink.Message) error {
	document := struct {
		Subject string            `json:"subject"`
		Headers map[string]string `json:"headers"`
		Body    any               `json:"body"`
	}{m.Subject, map[string]string{}, m.Body()}
	m.Headers(func(name, value string) bool { document.Headers[name] = value; return true })
	if json.Valid(m.Body()) {
		document.Body = json.RawMessage(m.Body())
	} else if utf8.Valid(m.Body()) {
		document.Body = string(m.Body())
	}
	line, err := json.Marshal(document)
	if err != nil {
		return err
	}
	return printf(o.stdout, "%s\n", line)
}

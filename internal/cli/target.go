package cli

import (
	"cmp"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/config"
	"github.com/outbox-cdc/outbox-cdc/internal/connect"
	"github.com/outbox-cdc/outbox-cdc/internal/jsadmin"
)

// target is the outbox that a command operates on, and the servers that it connects to.
type target struct {
	connect.Target

	natsContext string
	payloadType string

	// table and columns are the text of the flags, which package relay takes.
	table   string
	columns string

	// command has the flags of the command line, but not those from other sources.
	command config.Command
}

// applyDefaults fills in the settings whose defaults depend on other settings.
func (t *target) applyDefaults() error {
	t.Outbox.DetectSource = t.Outbox.Source == ""
	t.Outbox.Source = cmp.Or(t.Outbox.Source, t.Outbox.Slot)
	t.Outbox.Publication = cmp.Or(t.Outbox.Publication, t.Outbox.Slot)
	t.Outbox.Columns.PayloadType = cmp.Or(decode.PayloadType(t.payloadType), t.Outbox.Columns.PayloadType)

	if err := jsadmin.ApplyContext(&t.NATS, t.natsContext); err != nil {
		return err
	}

	t.NATS.URL = cmp.Or(t.NATS.URL, defaultNATSURL)
	t.NATS.Name = t.ApplicationName()

	return nil
}

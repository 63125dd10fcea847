package relay

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"runtime/debug"
	"slices"
	"strings"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/config"
	"github.com/outbox-cdc/outbox-cdc/internal/connect"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/program"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

const modulePath = "github.com/outbox-cdc/outbox-cdc"

// relay is a valid Config, with its defaults applied and its text parsed.
type relay struct {
	cfg     Config
	program program.Settings
	target  connect.Target
	format  sink.Format
	log     *slog.Logger
}

// invoke validates cfg and calls operation. Other packages describe problems in terms of flags, so
// it rewords errors and log records for any caller but the outbox-cdc program.
func invoke(ctx context.Context, cfg Config, operation func(*relay, context.Context) error) error {
	cfg = cfg.withDefaults()

	run := func(settings program.Settings, log *slog.Logger) error {
		r, err := newRelay(cfg, settings, log)
		if err != nil {
			return err
		}

		return operation(r, ctx)
	}

	if settings, ok := program.FromContext(ctx); ok {
		return run(settings, cfg.Logger)
	}

	words := newWording(cfg)

	err := cfg.requireURLs()
	if err == nil {
		err = run(cfg.embeddedSettings(words), slog.New(rewordingHandler{cfg.Logger.Handler(), words}))
	}
	if err != nil {
		return newError(err, words)
	}

	return nil
}

func newRelay(cfg Config, settings program.Settings, log *slog.Logger) (*relay, error) {
	if err := cfg.validate(); err != nil {
		return nil, err
	}

	outbox, err := cfg.outbox()
	if err != nil {
		return nil, err
	}

	format, err := sink.ParseFormat(cfg.Format)
	if err != nil {
		return nil, invalidField("Format", err.Error())
	}

	target := connect.Target{Outbox: outbox, Postgres: settings.Postgres, NATS: settings.NATS}
	target.NATS.Name = target.ApplicationName()

	if err := target.Validate(); err != nil {
		return nil, err
	}

	return &relay{cfg: cfg, program: settings, target: target, format: format, log: log}, nil
}

func (c Config) withDefaults() Config {
	c.Table = cmp.Or(c.Table, config.DefaultTable)
	c.Slot = cmp.Or(c.Slot, config.DefaultSlot)
	c.Publication = cmp.Or(c.Publication, c.Slot)
	c.Stream = cmp.Or(c.Stream, config.DefaultStream)
	c.Subject = cmp.Or(c.Subject, config.DefaultSubject)
	c.Source = cmp.Or(c.Source, c.Slot)
	c.Format = cmp.Or(c.Format, config.DefaultFormat)

	c.MaxInFlight = cmp.Or(c.MaxInFlight, config.DefaultMaxInFlight)
	c.MaxInFlightBytes = cmp.Or(c.MaxInFlightBytes, config.DefaultMaxInFlightBytes)
	c.AckTimeout = cmp.Or(c.AckTimeout, config.DefaultAckTimeout)
	c.ShutdownTimeout = cmp.Or(c.ShutdownTimeout, config.DefaultShutdownTimeout)

	c.Logger = cmp.Or(c.Logger, slog.Default())

	return c
}

// requireURLs keeps an unset environment variable from selecting the servers on localhost.
func (c Config) requireURLs() error {
	switch {
	case c.DatabaseURL == "":
		return fault.NewUsage("Config.DatabaseURL is required", "set it to postgres://user:password@host:5432/database")
	case c.NATSURL == "":
		return fault.NewUsage("Config.NATSURL is required", "set it to nats://host:4222")
	default:
		return nil
	}
}

// validate checks the fields that need no parsing.
func (c Config) validate() error {
	const notNegative = "must not be negative"

	between := func(highest int) string { return fmt.Sprintf("must be from 1 to %d", highest) }
	isEmptyOr := func(value string, words ...string) bool { return value == "" || slices.Contains(words, value) }

	rules := []struct {
		field       string
		isValid     bool
		requirement string
	}{
		{"PayloadType", isEmptyOr(c.PayloadType, "text", "json"), "must be text or json"},
		{"OnPoison", isEmptyOr(c.OnPoison, "dead-letter", "halt"), "must be dead-letter or halt"},
		{"MaxRate", c.MaxRate >= 0, notNegative},
		{"MaxInFlight", 0 < c.MaxInFlight && c.MaxInFlight <= config.MaxInFlightLimit, between(config.MaxInFlightLimit)},
		{"MaxInFlightBytes", c.MaxInFlightBytes >= 0, notNegative},
		{"AckTimeout", c.AckTimeout >= 0, notNegative},
		{"ShutdownTimeout", c.ShutdownTimeout >= 0, notNegative},
		{"Retention", c.Retention >= 0, notNegative},
		{"Setup.Backfill", isEmptyOr(c.Setup.Backfill, "all", "none"), "must be all or none"},
		{"Setup.Backfill", c.Setup.Backfill == "" || c.Setup.BackfillWhere == "", "cannot be combined with BackfillWhere"},
		{"Setup.Replicas", 0 <= c.Setup.Replicas && c.Setup.Replicas <= config.ReplicasLimit, between(config.ReplicasLimit)},
		{"Setup.MaxAge", c.Setup.MaxAge >= 0, notNegative},
		{"Setup.MaxBytes", c.Setup.MaxBytes >= 0, notNegative},
	}

	for _, rule := range rules {
		if !rule.isValid {
			return invalidField(rule.field, rule.requirement)
		}
	}

	if subjects := c.Setup.StreamSubjects; len(subjects) > 0 {
		if _, err := sink.ParseSubjects(strings.Join(subjects, ",")); err != nil {
			return invalidField("Setup.StreamSubjects", err.Error())
		}
	}

	return nil
}

// outbox parses the fields that identify the outbox.
func (c Config) outbox() (config.Outbox, error) {
	names := []struct {
		field   string
		value   string
		pattern config.NamePattern
	}{
		{"Slot", c.Slot, config.SlotPattern},
		{"Publication", c.Publication, config.PublicationPattern},
		{"Stream", c.Stream, config.StreamPattern},
		{"Source", c.Source, config.SourcePattern},
	}

	for _, name := range names {
		if _, err := name.pattern.Parse(name.value); err != nil {
			return config.Outbox{}, invalidField(name.field, err.Error())
		}
	}

	table, err := config.ParseOutboxName(c.Table)
	if err != nil {
		return config.Outbox{}, invalidField("Table", err.Error())
	}

	columns, err := config.ParseMapping(c.Columns)
	if err != nil {
		return config.Outbox{}, invalidField("Columns", err.Error())
	}
	columns.PayloadType = cmp.Or(decode.PayloadType(c.PayloadType), columns.PayloadType)

	return config.Outbox{
		Table:       table,
		Columns:     columns,
		Publication: c.Publication,
		Slot:        c.Slot,
		Stream:      c.Stream,
		Subject:     c.Subject,
		Source:      c.Source,
	}, nil
}

func invalidField(field, problem string) error {
	return fault.NewUsage("Config."+field+": "+problem, "")
}

// embeddedSettings returns what the outbox-cdc program would otherwise supply.
func (c Config) embeddedSettings(words wording) program.Settings {
	return program.Settings{
		Postgres: pg.Config{URL: c.DatabaseURL, Password: c.DatabasePassword},
		NATS: sink.ClientConfig{
			URL:         c.NATSURL,
			CredsFile:   c.NATS.CredsFile,
			NKeyFile:    c.NATS.NKeyFile,
			CAFile:      c.NATS.CAFile,
			CertFile:    c.NATS.CertFile,
			KeyFile:     c.NATS.KeyFile,
			TLSFirst:    c.NATS.TLSFirst,
			InboxPrefix: c.NATS.InboxPrefix,
			Domain:      c.NATS.Domain,
		},
		CompleteHint: words.hint,
		Version:      moduleVersion(),
		Revision:     "unknown",
	}
}

// moduleVersion returns the version of this module that the caller's program was built with.
func moduleVersion() string {
	if build, ok := debug.ReadBuildInfo(); ok {
		for _, module := range build.Deps {
			if module.Path == modulePath {
				return module.Version
			}
		}
	}

	return "(devel)"
}

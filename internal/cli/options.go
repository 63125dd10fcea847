package cli

import (
	"cmp"
	"context"
	"errors"
	"io"
	"log/slog"
	"net"
	"net/url"
	"os"
	"slices"
	"strings"
	"sync/atomic"

	"github.com/outbox-cdc/outbox-cdc/internal/config"
	"github.com/outbox-cdc/outbox-cdc/internal/dial"
	"github.com/outbox-cdc/outbox-cdc/internal/jsadmin"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"

	urfave "github.com/urfave/cli/v2"
	"golang.org/x/term"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/redact"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// options are what commands have in common.
type options struct {
	config.Outbox
	postgres    pg.Config
	database    string // hosts and name, for the log
	nats        sink.ClientConfig
	natsContext string

	json, dryRun, yes bool
	ids               []string // arguments that are no flags

	config, logFormat, logLevel string

	log            *slog.Logger
	loggedJSON     atomic.Bool // then standard error stays JSON to its last line
	stdout, stderr io.Writer
	secrets        redact.Secrets
	all            []*urfave.Command
}

func (o *options) commonFlags(command string) []urfave.Flag {
	flags := []urfave.Flag{
		option(&o.config, "config", "", "YAML `FILE` with keys named as the flags", anyText),
		option(&o.postgres.URL, "database-url", "",
			"PostgreSQL, `URL` or keywords, several hosts allowed (default: DATABASE_URL, else PG* variables)", anyText),
		option(&o.nats.URL, "nats-url", "", "NATS servers, comma separated (default: NATS_URL, else "+natsURL+")", anyText),
		option(&o.natsContext, "nats-context", "",
			"a context of the nats CLI, `NAME` or file: servers, credentials, TLS, inbox prefix and JetStream domain", anyText),
		option(&o.nats.CredsFile, "nats-creds", "", "credentials `FILE`", anyText),
		option(&o.nats.CAFile, "nats-ca", "", "CA certificates, PEM `FILE`", anyText),
		option(&o.nats.CertFile, "nats-cert", "", "client certificate, PEM `FILE`", anyText),
		option(&o.nats.KeyFile, "nats-key", "", "key of the client certificate, PEM `FILE`", anyText),
		option(&o.Slot, "slot", "outbox", "replication slot", matching("[a-z0-9_]{1,63}")),
		option(&o.Publication, "publication", "", "publication (default: the slot's name)", matching(".{1,63}")),
		option(&o.Table, "table", "public.outbox", "outbox table, partitioned or not", config.ParseTableName),
		option(&o.Columns, "columns", "", "columns of another table: event_id=id,aggregate_type=aggregatetype,... or debezium",
			config.ParseMapping),
		option(&o.Stream, "stream", "OUTBOX", "JetStream stream, best one that nobody else publishes into", matching(`[^\s.*>/\\]+`)),
		option(&o.Subject, "subject", "outbox.{aggregate_type}.{event_type}", "subject template; any mapped column in braces", anyText),
		option(&o.Source, "source", "", "name of this outbox in the stream (default: the slot's name)", matching("[A-Za-z0-9._:-]{1,128}")),
		option(&o.logFormat, "log-format", "", "text or json (default: text on a terminal, else json)", oneOf("text", "json")),
		option(&o.logLevel, "log-level", "info", "debug, info, warn or error", oneOf("debug", "info", "warn", "error")),
	}
	o.Columns, _ = config.ParseMapping("") // the default names
	for _, f := range flags {
		if f, ok := f.(*urfave.GenericFlag); ok {
			switch f.Name {
			case "database-url":
				f.EnvVars = append(f.EnvVars, "DATABASE_URL")
			case "nats-url":
				f.EnvVars = append(f.EnvVars, "NATS_URL")
			}
			ofStart := command == "start" && (f.Name == "subject" || f.Name == "source")
			f.Hidden = command != "" && !ofStart
		}
	}
	return flags
}

const natsURL = "nats://127.0.0.1:4222"

func (o *options) jsonFlag() urfave.Flag {
	return boolean(&o.json, "json", "print JSON on standard output")
}

func (o *options) dryRunFlag() urfave.Flag {
	return boolean(&o.dryRun, "dry-run", "change nothing, say what would be done")
}

func (o *options) yesFlag() urfave.Flag { return boolean(&o.yes, "yes", "do not ask") }

// prepare reads what urfave has not read, and checks all values.
func (o *options) prepare(c *urfave.Context) error {
	if err := o.readArguments(c); err != nil {
		return err
	}
	if err := checkEnvironment(); err != nil {
		return err
	}
	if o.config != "" {
		if err := o.readConfig(c); err != nil {
			return err
		}
	}
	o.DetectSource = o.Source == ""
	o.Publication, o.Source = cmp.Or(o.Publication, o.Slot), cmp.Or(o.Source, o.Slot)
	if err := errors.Join(o.checkDatabaseURL(), o.checkNATS()); err != nil {
		return err
	}
	if _, err := sink.ParseTemplate(o.Subject, o.Columns); err != nil {
		return fault.NewUsage("--subject: "+err.Error(), "use mapped columns in braces, such as outbox.{aggregate_type}.{event_type}")
	}
	o.newLogger()
	o.warnOfVariables()
	return nil
}

// The texts of parsers can contain parts of a password, so they are not repeated here.

func (o *options) checkDatabaseURL() error {
	if err := o.postgres.Validate(); err != nil {
		return err
	}
	o.database = o.postgres.String()
	o.postgres.DialFunc = func(ctx context.Context, network, address string) (net.Conn, error) {
		return dial.Context(ctx, &net.Dialer{}, dial.ViaPostgres, network, address)
	}
	return nil
}

func (o *options) checkNATS() error {
	if err := jsadmin.ApplyContext(&o.nats, o.natsContext); err != nil {
		return err
	}
	o.nats.URL, o.nats.Name = cmp.Or(o.nats.URL, natsURL), o.applicationName()
	o.secrets.Add(o.nats.Password)
	o.secrets.Add(o.nats.Token)
	for server := range strings.SplitSeq(o.nats.URL, ",") {
		if server = strings.TrimSpace(server); !strings.Contains(server, "://") {
			server = "nats://" + server
		}
		u, err := url.Parse(server)
		if err != nil || u.Host == "" || !slices.Contains([]string{"nats", "tls", "ws", "wss"}, u.Scheme) {
			return fault.NewUsage("--nats-url is not a valid URL",
				"write nats://user:password@host:4222, with special characters of the password percent-encoded")
		}
		if password, ok := u.User.Password(); ok {
			o.secrets.Add(password)
		} else {
			o.secrets.Add(u.User.Username()) // a token
		}
	}
	o.nats.DialFunc = func(ctx context.Context, network, address string) (net.Conn, error) {
		return dial.Context(ctx, new(net.Dialer), dial.ViaNATS, network, address)
	}
	return o.nats.Validate()
}

func (o *options) newLogger() {
	var level slog.Level
	_ = level.UnmarshalText([]byte(o.logLevel)) // the flag accepts no other names
	handlerOptions := &slog.HandlerOptions{Level: level}
	if o.logFormat == "text" || o.logFormat == "" && term.IsTerminal(int(os.Stderr.Fd())) {
		o.log = slog.New(slog.NewTextHandler(o.stderr, handlerOptions))
	} else {
		o.log = slog.New(slog.NewJSONHandler(jsonLines{o}, handlerOptions))
	}
}

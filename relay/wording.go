package relay

import (
	"context"
	"log/slog"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/outbox-cdc/outbox-cdc/internal/config"
)

// fieldNames replaces flags with the fields of Config. An entry precedes those that are its prefix.
var fieldNames = strings.NewReplacer(
	"repeat the command", "try again",
	"repeat your command", "try again",
	"a file such as --config, which is read", "a file or use Config.DatabasePassword; both are read",

	"--accept-new-cluster", "Config.AcceptNewCluster",
	"--ack-timeout", "Config.AckTimeout",
	"--backfill-where", "Config.Setup.BackfillWhere",
	"--backfill", "Config.Setup.Backfill",
	"--columns", "Config.Columns",
	"--database-url", "Config.DatabaseURL",
	"--max-bytes", "Config.Setup.MaxBytes",
	"--nats-ca", "Config.NATS.CAFile",
	"--nats-cert", "Config.NATS.CertFile",
	"--nats-context: inbox_prefix", "Config.NATS.InboxPrefix",
	"--nats-context: jetstream_domain", "Config.NATS.Domain",
	"--nats-context: nkey", "Config.NATS.NKeyFile",
	"--nats-context", "Config.NATS.Domain",
	"--nats-creds", "Config.NATS.CredsFile",
	"--nats-key", "Config.NATS.KeyFile",
	"--nats-url", "Config.NATSURL",
	"--no-slot", "Config.Setup.NoSlot",
	"--no-stream", "Config.Setup.NoStream",
	"--on-poison", "Config.OnPoison",
	"--payload-type", "Config.PayloadType",
	"--publication", "Config.Publication",
	"--recover=false", "Config.DisableRecovery",
	"--replicas", "Config.Setup.Replicas",
	"--retention", "Config.Retention",
	"--slot", "Config.Slot",
	"--source", "Config.Source",
	"--stream-subjects", "Config.Setup.StreamSubjects",
	"--stream", "Config.Stream",
	"--subject", "Config.Subject",
	"--table", "Config.Table",
)

// functionNames maps a command to the function that replaces it.
var functionNames = map[string]string{"setup": "relay.Setup", "start": "relay.Run"}

// flagAndValue matches a flag and its value, if any, as config.QuoteShell writes it.
var flagAndValue = regexp.MustCompile(` (--[a-z-]+)(?: ('(?:'\\''|[^'])*'|[^\s-]\S*))?`)

// wording turns messages and hints for the outbox-cdc program into those for a caller of this package.
type wording struct {
	// flags make a command act on the caller's outbox. The URLs are left to the environment.
	flags []config.Flag
}

func newWording(cfg Config) wording {
	defaults := Config{}.withDefaults()

	settings := []struct{ flag, value, defaultValue string }{
		{"table", cfg.Table, defaults.Table},
		{"columns", cfg.Columns, defaults.Columns},
		{"payload-type", cfg.PayloadType, defaults.PayloadType},
		{"slot", cfg.Slot, defaults.Slot},
		{"publication", cfg.Publication, cfg.Slot},
		{"stream", cfg.Stream, defaults.Stream},
		{"subject", cfg.Subject, defaults.Subject},
		{"source", cfg.Source, cfg.Slot},
	}

	var w wording
	for _, setting := range settings {
		if setting.value != setting.defaultValue {
			w.flags = append(w.flags, config.Flag{Name: setting.flag, Word: config.QuoteShell(setting.value)})
		}
	}

	return w
}

func (wording) message(text string) string {
	return fieldNames.Replace(text)
}

func (w wording) hint(hint string) string {
	line, comment, _ := strings.Cut(hint, " # ")

	switch {
	case hint == "outbox-cdc --help":
		return "go doc " + modulePath + "/relay.Config"
	case strings.HasPrefix(hint, "nats "), strings.HasPrefix(hint, "nats-server "):
		// These programs have flags of the same names.
		return withComment(line, w.message(comment))
	case !strings.HasPrefix(hint, "outbox-cdc "):
		return w.message(hint)
	}

	if call, ok := asCall(line); ok {
		return withComment(call, w.message(comment))
	}

	return withComment(w.complete(line), comment)
}

// asCall describes a command line as a call of Setup or Run, if there is an equivalent one.
func asCall(line string) (string, bool) {
	function, ok := functionNames[strings.Fields(line)[1]]
	if !ok {
		return "", false
	}

	var assignments []string

	for _, match := range flagAndValue.FindAllStringSubmatch(line, -1) {
		flag, value := match[1], match[2]

		field := fieldNames.Replace(flag)
		if field == flag {
			return "", false
		}

		assignments = append(assignments, field+" to "+goValue(value))
	}

	if len(assignments) == 0 {
		return "call " + function, true
	}

	return "set " + strings.Join(assignments, ", ") + " and call " + function, true
}

// goValue converts the value of a flag from the quoting of a shell to that of Go.
func goValue(word string) string {
	switch {
	case word == "":
		return "true"
	case strings.HasPrefix(word, "'"):
		return strconv.Quote(strings.ReplaceAll(word[1:len(word)-1], `'\''`, "'"))
	default:
		return word
	}
}

// complete adds the flags without which a command would act on another outbox.
func (w wording) complete(line string) string {
	words := strings.Fields(line)
	command := config.Command{Name: line}

	for _, flag := range w.flags {
		if !slices.Contains(words, "--"+flag.Name) {
			command.Flags = append(command.Flags, flag)
		}
	}

	return command.String()
}

func withComment(line, comment string) string {
	if comment == "" {
		return line
	}

	return line + " # " + comment
}

// rewordingHandler applies a wording to the attributes that describe problems.
type rewordingHandler struct {
	slog.Handler
	words wording
}

func (h rewordingHandler) Handle(ctx context.Context, record slog.Record) error {
	reworded := slog.NewRecord(record.Time, record.Level, record.Message, record.PC)

	for attr := range record.Attrs {
		switch attr.Key {
		case "hint":
			attr = slog.String(attr.Key, h.words.hint(attr.Value.String()))
		case "error", "finding", "reason", "warning":
			attr = slog.String(attr.Key, h.words.message(attr.Value.String()))
		}

		reworded.AddAttrs(attr)
	}

	return h.Handler.Handle(ctx, reworded)
}

func (h rewordingHandler) WithAttrs(attrs []slog.Attr) slog.Handler {
	return rewordingHandler{h.Handler.WithAttrs(attrs), h.words}
}

func (h rewordingHandler) WithGroup(name string) slog.Handler {
	return rewordingHandler{h.Handler.WithGroup(name), h.words}
}

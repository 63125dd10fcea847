package relay

import (
	"bytes"
	"go/scanner"
	"go/token"
	"log/slog"
	"os"
	"reflect"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestHintsNameFieldsInsteadOfFlags(t *testing.T) {
	t.Parallel()

	words := newWording(Config{Table: "shop.events", Slot: "shop"}.withDefaults())

	tests := map[string]string{
		"outbox-cdc setup":                                    "call relay.Setup",
		"outbox-cdc setup --replicas 1":                       "set Config.Setup.Replicas to 1 and call relay.Setup",
		"outbox-cdc start --accept-new-cluster # or --source": "set Config.AcceptNewCluster to true and call relay.Run # or Config.Source",
		"avoid --recover=false":                               "avoid Config.DisableRecovery",
		"repeat the command with --stream-subjects":           "try again with Config.Setup.StreamSubjects",
		"nats stream edit S --max-bytes 1":                    "nats stream edit S --max-bytes 1",

		`outbox-cdc setup --backfill-where 'state = '\''new'\'' --slot' --stream S`: `set Config.Setup.BackfillWhere ` +
			`to "state = 'new' --slot", Config.Stream to S and call relay.Setup`,

		// What only the program can do must act on the caller's outbox.
		"outbox-cdc setup --dry-run":  "outbox-cdc setup --dry-run --table shop.events --slot shop",
		"outbox-cdc status --table t": "outbox-cdc status --table t --slot shop",
		"outbox-cdc recover":          "outbox-cdc recover --table shop.events --slot shop",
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

// flagsWithoutField belong to the nats programs, or to commands that this package does not replace.
var flagsWithoutField = strings.Fields(`
	--allow-batch --allow-fast --dupe-window --jetstream --max-age --max-msg-size --max-msgs
	--max-msgs-per-subject --server --subjects
	--accept --all --config --dry-run --event-id --help --inbox --number --since --yes`)

func TestEveryFlagInAMessageHasAField(t *testing.T) {
	t.Parallel()

	const listFiles = `{{if and .Module .Module.Main}}{{range .GoFiles}}{{$.Dir}}/{{.}}{{"\n"}}{{end}}{{end}}`

	paths, err := testenv.Go("list", "-deps", "-f", listFiles, ".").Output()
	if err != nil || len(paths) == 0 {
		t.Fatalf("list the source files: %v", err)
	}

	for path := range strings.Lines(string(paths)) {
		path = strings.TrimSpace(path)

		for _, flag := range flagsInStrings(t, path) {
			if !slices.Contains(flagsWithoutField, flag) && !isConfigField(fieldNames.Replace(flag)) {
				t.Errorf("%s mentions %s: add it to fieldNames or flagsWithoutField", path, flag)
			}
		}
	}
}

var flagInText = regexp.MustCompile(`[^\w-](--[a-z][a-z-]+(?:=false)?)`)

// flagsInStrings returns the flags in the string literals of a Go file.
func flagsInStrings(t *testing.T, path string) (flags []string) {
	t.Helper()

	source, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}

	var tokens scanner.Scanner
	tokens.Init(token.NewFileSet().AddFile(path, -1, len(source)), source, nil, 0)

	for {
		_, kind, literal := tokens.Scan()
		if kind == token.EOF {
			return flags
		}

		for _, match := range flagInText.FindAllStringSubmatch(literal, -1) {
			flags = append(flags, match[1])
		}
	}
}

// isConfigField reports whether a name such as Config.Setup.Replicas exists.
func isConfigField(name string) bool {
	parent := reflect.TypeFor[Config]()

	for part := range strings.SplitSeq(strings.TrimPrefix(name, "Config."), ".") {
		field, ok := parent.FieldByName(part)
		if !ok {
			return false
		}

		parent = field.Type
	}

	return true
}

package cli_test

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestWrongInputIsNamedBeforeAnyConnection(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	tests := []struct {
		args string
		env  environment
		want string
	}{

		{args: "statsu", want: "statsu"},
		{args: "slot dorp", want: "dorp"},
		{args: "status now", want: "status"},
		{args: "status --slto x", want: "--slot"},
		{args: "dead-letter retry 7 --slto x", want: "--slot"},
		{args: "status --slot", want: "--slot"},
		{args: "status --slot A-b", want: "--slot"},
		{args: "status --subject {nope", want: "nope"},
		{args: "setup --columns debezium --subject {nope}", want: "nope"},
		{args: "start --max-in-flight 100000 --http off --log-format text", want: "--max-in-flight"},
		{args: "status --nats-url http://127.0.0.1", want: "--nats-url"},
		{args: "status --nats-creds /no/such", want: "/no/such"},
		{args: "status --nats-context nope", want: "nats/context/nope.json"},
		{args: "status --nats-context " + tempFile(t, `{"socks_proxy": "x"}`), want: "socks_proxy"},
		{args: "status --database-url mysql://x", want: "--database-url"},
		{args: "start --max-in-flight 0", want: "--max-in-flight"},
		{args: "start --http here", want: "--http"},
		{args: "dead-letter discard 7", want: "--yes"},
		{args: "dead-letter show --number x", want: "--number"},
		{args: "dead-letter show 7 --number 7", want: "exactly one"},
		{args: "dead-letter retry --number 7 --all", want: "--all"},
		{args: "stat", want: "outbox-cdc status"},
		{args: "inspect --help", want: "outbox-cdc --help"},
		{args: "replay", want: "--event-id"},
		{args: "start", want: "OUTBOX_CDC_RATE", env: environment{"OUTBOX_CDC_RATE": "fast"}},
		{args: "slot drop", want: "OUTBOX_CDC_YES", env: environment{"OUTBOX_CDC_YES": "true"}},
		{args: "recover", want: "OUTBOX_CDC_ACCEPT", env: environment{"OUTBOX_CDC_ACCEPT": "true"}},
		{args: "setup --config " + tempFile(t, "dry-run: true\n"), want: ":1: --dry-run"},
		{args: "status --config " + tempFile(t, "all: true\n"), want: ":1: --all"},
		{args: "status --config /no/such", want: "/no/such"},
		{args: "status --config " + tempFile(t, "slot: a\nslto: b\n"), want: ":2: unknown key slto"},
		{args: "start --config " + tempFile(t, "rate: fast\n"), want: ":1: invalid value for rate"},
		{args: "status --config user:secret@host", want: "--config: no such file"},
		{args: "--dry-run slot drop --yes", want: "--dry-run"},
		{args: "dead-letter discard 7 --yes --dry-run", want: "--dry-run"},
		{args: "slot drop --yes --stream --dry-run", want: "--dry-run"},
	}

	messageAndHint := regexp.MustCompile(`^.+\nhint: .+\n$`)

	for _, test := range tests {
		stdout, stderr := test.env.run(t, 2, strings.Fields(test.args)...)
		expectContains(t, stderr, test.want)

		if stdout != "" || !messageAndHint.MatchString(stderr) {
			t.Errorf("%q: want one line and a hint, got\n%s%s", test.args, stdout, stderr)
		}
	}
}

func TestHelpAnywhereOnlyPrintsHelp(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	commands := map[string]string{
		"replay 7 --help":                    "replay",
		"replay 7 -h --since x":              "replay",
		"dead-letter discard 7 --yes --help": "dead-letter discard",
		"dead-letter --help discard 7":       "dead-letter discard",
		"--help slot drop --yes":             "slot drop",
		"--slot status prune --help":         "prune",
		"--timeout 3s wait --help":           "wait",
		"setup --stream --help":              "setup",
		"start --nope --rate fast --help":    "start",
		"replay -- 7 --help":                 "replay",
		"--slot x --help":                    "COMMAND",
	}

	for args, command := range commands {
		stdout, _ := environment{}.run(t, 0, strings.Fields(args)...)
		expectContains(t, stdout, "Usage: outbox-cdc "+command+" ")
	}
}

func TestShellCompletesCommandsAndFlags(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	const pressTab = `
		COMP_WORDS=(outbox-cdc %s)
		COMP_CWORD=$((${#COMP_WORDS[@]} - 1))
		_outbox_cdc
		echo ${COMPREPLY[*]}`

	script, _ := environment{}.run(t, 0, "completion", "bash")

	completions := map[string]string{
		"re":             "recover replay",
		"dead-letter sh": "show",
		"status --wa":    "--watch",
		"status --sl":    "--slot",
	}

	for typed, want := range completions {
		bash := exec.CommandContext(t.Context(), "bash", "-c", script+fmt.Sprintf(pressTab, typed))
		bash.Env = []string{"PATH=" + filepath.Dir(testenv.Binary(t)) + ":" + os.Getenv("PATH")}

		got, err := bash.CombinedOutput()
		if err != nil || strings.TrimSpace(string(got)) != want {
			t.Errorf("%s: %s, %v; want %s", typed, got, err, want)
		}
	}
}

func TestErrorsStayJSONAfterJSONLogs(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	env := newEnvironment(t)
	exitCodes := map[string]int{
		"start --http off":                  3,
		"slot show --log-format json":       3,
		"status --log-format json --slto x": 2,
	}

	for args, code := range exitCodes {
		_, stderr := env.run(t, code, strings.Fields(args)...)

		var last map[string]any
		for line := range strings.Lines(stderr) {
			last = parseJSON(t, line)
		}

		if last["error"] == "" || last["hint"] == nil {
			t.Errorf("%s: the last line is %v", args, last)
		}
	}
}

func TestOnlyServicesDefaultToJSONLogs(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	// The unknown variable causes a warning.
	env := newEnvironment(t)
	env["OUTBOX_CDC_UNKNOWN"] = "1"

	_, stderr := env.run(t, 3, "slot", "show")
	expectContains(t, stderr, "level=WARN")
	expectContains(t, stderr, "\nhint: ")

	_, stderr = env.run(t, 3, "start", "--http", "off")
	for line := range strings.Lines(stderr) {
		parseJSON(t, line)
	}
	expectContains(t, stderr, `"level":"WARN"`)
}

func TestJSONEscapesControlCharacters(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	const (
		aggregateID = "é\u007f\u009b\u202e\U000e0001"
		escaped     = `é\u007f\u009b\u202e\udb40\udc01`
	)

	env := newEnvironment(t)
	env.run(t, 0, "setup")
	env.exec(t, "SELECT outbox_append('order', '"+aggregateID+"', 'Placed', '{}', topic => 'not a subject')")

	record := env.start(t, "start", "--http", "off").WaitLine("dead letter", testenv.Timeout)
	expectContains(t, record, escaped)

	if got := parseJSON(t, record)["aggregate"]; got != "order/"+aggregateID {
		t.Errorf("the aggregate is %q, want it unchanged", got)
	}

	stdout, _ := env.run(t, 0, "dead-letter", "list", "--json")
	expectContains(t, stdout, escaped)
}

func TestUsageErrorsHonorLogFormatVariable(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	env := environment{"OUTBOX_CDC_LOG_FORMAT": "json", "OUTBOX_CDC_RATE": "fast"}

	for _, args := range []string{"start", "status --slto x"} {
		_, stderr := env.run(t, 2, strings.Fields(args)...)
		parseJSON(t, stderr)
	}
}

package cli_test

import (
	"bytes"
	"encoding/json"
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestMain(m *testing.M) { os.Exit(testenv.Main(m)) }

// box is an outbox of one test: where its servers are and how it is named.
type box map[string]string

func newBox(t *testing.T) box {
	t.Helper()
	return box{"DATABASE_URL": testenv.Postgres(t).NewDatabase(t), "NATS_URL": testenv.NATS(t).URL(),
		"OUTBOX_CDC_SLOT": testenv.UniqueName("cli")}
}

// run runs the binary with no other settings, and checks its exit code.
func (b box) run(t *testing.T, code int, args ...string) (stdout, stderr string) {
	t.Helper()
	cmd := exec.CommandContext(testenv.Context(t, testenv.Deadline), testenv.Binary(t), args...)
	cmd.Env = testenv.CleanEnv()
	for name, text := range b {
		cmd.Env = append(cmd.Env, name+"="+text)
	}
	var out, errs bytes.Buffer
	cmd.Stdout, cmd.Stderr = &out, &errs
	err := cmd.Run()
	var exit *exec.ExitError
	if err != nil && !errors.As(err, &exit) {
		t.Fatal(err)
	}
	if got := cmd.ProcessState.ExitCode(); got != code {
		t.Fatalf("%v: exit code %d, want %d\n%s%s", args, got, code, out.String(), errs.String())
	}
	return out.String(), errs.String()
}

func file(t *testing.T, content string) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), "outbox.yaml")
	if err := os.WriteFile(path, []byte(content), 0o600); err != nil {
		t.Fatal(err)
	}
	return path
}

func TestWrongInputIsNamedBeforeAnyConnection(t *testing.T) {
	t.Parallel()
	for _, tc := range []struct {
		args, names string
		env         box
	}{
		{args: "", names: "no command"},
		{args: "statsu", names: "statsu"},
		{args: "slot dorp", names: "dorp"},
		{args: "status now", names: "status"},
		{args: "status --slto x", names: "--slot"},
		{args: "dead-letter retry 7 --slto x", names: "--slot"},
		{args: "status --slot", names: "--slot"},
		{args: "status --slot A-b", names: "--slot"},
		{args: "status --subject {nope}", names: "nope"},
		{args: "status --nats-url http://127.0.0.1", names: "--nats-url"},
		{args: "status --nats-creds /no/such", names: "/no/such"},
		{args: "status --nats-context nope", names: "nats/context/nope.json"},
		{args: "status --nats-context " + file(t, `{"socks_proxy": "x"}`), names: "socks_proxy"},
		{args: "status --database-url mysql://x", names: "--database-url"},
		{args: "start --max-in-flight 0", names: "--max-in-flight"},
		{args: "start --http here", names: "--http"},
		{args: "slot drop", names: "--yes"},
		{args: "dead-letter discard 7", names: "--yes"},
		{args: "stat", names: "outbox-cdc status"},
		{args: "show --help", names: "outbox-cdc --help"},
		{args: "replay", names: "--event-id"},
		{args: "start", names: "OUTBOX_CDC_RATE", env: box{"OUTBOX_CDC_RATE": "fast"}},
		{args: "slot drop", names: "OUTBOX_CDC_YES", env: box{"OUTBOX_CDC_YES": "true"}},
		{args: "recover", names: "OUTBOX_CDC_ACCEPT", env: box{"OUTBOX_CDC_ACCEPT": "true"}},
		{args: "setup --config " + file(t, "dry-run: true\n"), names: ":1: --dry-run"},
		{args: "status --config " + file(t, "all: true\n"), names: ":1: --all"},
		{args: "status --config /no/such", names: "/no/such"},
		{args: "status --config " + file(t, "slot: a\nslto: b\n"), names: ":2: unknown key slto"},
		{args: "start --config " + file(t, "rate: fast\n"), names: ":1: invalid value for rate"},
	} {
		stdout, stderr := tc.env.run(t, 2, strings.Fields(tc.args)...)
		if lines := strings.Split(stderr, "\n"); stdout != "" || len(lines) != 3 || !strings.HasPrefix(lines[1], "hint: ") ||
			!strings.Contains(stderr, tc.names) {
			t.Errorf("%q: want one line that names %q and a hint, got\n%s%s", tc.args, tc.names, stdout, stderr)
		}
	}
}

func TestFlagBeatsEnvironmentBeatsFile(t *testing.T) {
	t.Parallel()
	b := box{"OUTBOX_CDC_CONFIG": file(t, "table: public.from_file\nmax-in-flight: 5\n")}
	for _, tc := range []struct{ env, flag, want string }{
		{"", "", "from_file"}, {"from_env", "", "from_env"}, {"from_env", "from_flag", "from_flag"},
	} {
		b["OUTBOX_CDC_TABLE"] = tc.env
		args := []string{"migrate", "sql"}
		if tc.flag != "" {
			args = append(args, "--table", tc.flag)
		}
		if sql, _ := b.run(t, 0, args...); !strings.Contains(sql, tc.want) {
			t.Errorf("%+v: the SQL is for another table", tc)
		}
	}
}

func TestNoPasswordIsShown(t *testing.T) {
	t.Parallel()
	for _, password := range []string{"Hush-Secr3t", "Hush@Secr3t", "Hush#Secr3t", "Hush/Secr3t?", "Hush%40Secr3t"} {
		for _, args := range [][]string{
			{"status", "--database-url", "postgres://bob:" + password + "@127.0.0.1:1/app"},
			{"status", "--database-url", "postgres://bob:" + password + "@127.0.0.1:bad/app"},
			{"status", "--database-url", "host=127.0.0.1 port=1 user=bob password=" + password},
			{"status", "--nats-url", "nats://bob:" + password + "@127.0.0.1:1"},
			{"status", "--nats-url", "nats://" + password + "@127.0.0.1:1"},
			{"status", "postgres://bob:" + password + "@127.0.0.1/app"},
			{"postgres://bob:" + password + "@127.0.0.1/app"},
			{"status", "--config", file(t, "database-url: postgres://bob:"+password+"@127.0.0.1:bad/app\n")},
		} {
			cmd := exec.CommandContext(t.Context(), testenv.Binary(t), append(args, "--log-level=debug")...)
			cmd.Env = []string{"PGHOST=127.0.0.1", "PGPORT=1", "PGPASSWORD=" + password}
			out, err := cmd.CombinedOutput()
			if err == nil || strings.Contains(string(out), "Hush") || strings.Contains(string(out), "Secr3t") {
				t.Errorf("%v: %v\n%s", args, err, out)
			}
		}
	}
}

func TestShellCompletesCommandsAndFlags(t *testing.T) {
	t.Parallel()
	script, _ := box{}.run(t, 0, "completion", "bash")
	for words, want := range map[string]string{
		"outbox-cdc re": "replay recover", "outbox-cdc dead-letter sh": "show", "outbox-cdc status --wa": "--watch",
		"outbox-cdc status --sl": "--slot",
	} {
		ask := script + "\nCOMP_WORDS=(" + words + "); COMP_CWORD=$((${#COMP_WORDS[@]} - 1)); _outbox_cdc; echo ${COMPREPLY[*]}"
		cmd := exec.CommandContext(t.Context(), "bash", "-c", ask)
		cmd.Env = []string{"PATH=" + filepath.Dir(testenv.Binary(t)) + ":" + os.Getenv("PATH")}
		if got, err := cmd.CombinedOutput(); err != nil || strings.TrimSpace(string(got)) != want {
			t.Errorf("%s: %s, %v; want %s", words, got, err, want)
		}
	}
}

func TestErrorsStayJSONAfterJSONLogs(t *testing.T) {
	t.Parallel()
	b := newBox(t)
	for args, code := range map[string]int{"start --http off": 3, "slot show --log-format json": 3, "status --log-format json --slto x": 2} {
		_, stderr := b.run(t, code, strings.Fields(args)...)
		lines := strings.Split(strings.TrimSpace(stderr), "\n")
		for _, line := range lines {
			document(t, line)
		}
		if last := document(t, lines[len(lines)-1]); last["error"] == "" || last["hint"] == nil {
			t.Errorf("%s: the last line is %v", args, last)
		}
	}
}

func document(t *testing.T, text string) (d map[string]any) {
	t.Helper()
	if err := json.Unmarshal([]byte(text), &d); err != nil {
		t.Fatalf("%v in %q", err, text)
	}
	return d
}

package cli_test

import (
	"cmp"
	"encoding/json"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestMain(m *testing.M) { os.Exit(testenv.Main(m)) }

// environment contains the only settings with which a test runs the binary.
type environment map[string]string

// newEnvironment selects an empty database, a new NATS server and an unused slot name.
func newEnvironment(t *testing.T) environment {
	t.Helper()

	return environment{
		"DATABASE_URL":    testenv.Postgres(t).NewDatabase(t),
		"NATS_URL":        testenv.NATS(t).URL(),
		"OUTBOX_CDC_SLOT": testenv.UniqueName("cli"),
	}
}

// stream returns the default name of the outbox's stream.
func (env environment) stream() string {
	return strings.ToUpper(cmp.Or(env["OUTBOX_CDC_SLOT"], "outbox"))
}

// start runs the binary in the background.
func (env environment) start(t *testing.T, args ...string) *testenv.Program {
	t.Helper()

	return testenv.RunCommand(t, testenv.Command{Path: testenv.Binary(t), Args: args, Env: env.entries()})
}

// run runs the binary to completion and checks its exit code.
func (env environment) run(t *testing.T, wantCode int, args ...string) (stdout, stderr string) {
	t.Helper()

	code, stdout, stderr := env.try(t, args...)
	if code != wantCode {
		t.Fatalf("%v: exit code %d, want %d\n%s%s", args, code, wantCode, stdout, stderr)
	}

	return stdout, stderr
}

// try is like run, but accepts any exit code.
func (env environment) try(t *testing.T, args ...string) (code int, stdout, stderr string) {
	t.Helper()

	var outBuffer, errBuffer strings.Builder
	binary := testenv.Binary(t)

	cmd := exec.CommandContext(testenv.Context(t, testenv.Timeout), binary, args...)
	cmd.Env = append(testenv.CleanEnv(), env.entries()...)
	cmd.Stdout = &outBuffer
	cmd.Stderr = &errBuffer

	if err := cmd.Run(); cmd.ProcessState == nil {
		t.Fatal(err)
	}

	return cmd.ProcessState.ExitCode(), outBuffer.String(), errBuffer.String()
}

func (env environment) entries() []string {
	var entries []string
	for name, value := range env {
		entries = append(entries, name+"="+value)
	}

	return entries
}

func (env environment) exec(t *testing.T, statements ...string) {
	t.Helper()

	testenv.Exec(t, env["DATABASE_URL"], statements...)
}

func (env environment) query(t *testing.T, sql string) []string {
	t.Helper()

	return testenv.Query(t, env["DATABASE_URL"], sql)
}

func tempFile(t *testing.T, content string) string {
	t.Helper()

	path := filepath.Join(t.TempDir(), "file")
	must(t, os.WriteFile(path, []byte(content), 0o600))

	return path
}

func parseJSON(t *testing.T, text string) map[string]any {
	t.Helper()

	var document map[string]any
	if err := json.Unmarshal([]byte(text), &document); err != nil {
		t.Fatalf("%v in %q", err, text)
	}

	return document
}

func expectContains(t *testing.T, output, want string) {
	t.Helper()

	if !strings.Contains(output, want) {
		t.Errorf("output does not contain %q:\n%s", want, output)
	}
}

func must(t *testing.T, err error) {
	t.Helper()

	if err != nil {
		t.Fatal(err)
	}
}

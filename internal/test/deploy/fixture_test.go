//go:build deploy

package deploy

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/devstack"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// root is the root of the repository.
const root = "../../.."

// timeout allows for programs of over 100 MB that start from a cold disk, on a busy machine.
const timeout = 6 * testenv.Timeout

func TestMain(m *testing.M) { os.Exit(testenv.Main(m)) }

// condaTool returns the path of a program that make test-deploy has installed from conda-forge.
func condaTool(t *testing.T, name string) string {
	t.Helper()

	path, err := filepath.Abs(filepath.Join(root, ".bin/deploy-tools/bin", name))
	must(t, err)

	if _, err := os.Stat(path); err != nil {
		t.Fatalf("%v\nhint: make test-deploy", err)
	}

	return path
}

// succeed runs a program to its end, and expects exit code 0.
func succeed(t *testing.T, path string, args ...string) *testenv.Program {
	t.Helper()

	program := testenv.Run(t, path, args...)
	program.WaitExit(0, timeout)

	return program
}

// succeedIn is like succeed, but in another working directory.
func succeedIn(t *testing.T, dir, path string, args ...string) *testenv.Program {
	t.Helper()

	return succeed(t, "env", append([]string{"--chdir", dir, path}, args...)...)
}

func freeAddress(t *testing.T) string {
	t.Helper()

	port, err := devstack.FreePort(t.Context())
	must(t, err)

	return devstack.Address(port)
}

// readFile takes a path from the root of the repository.
func readFile(t *testing.T, name string) string {
	t.Helper()

	content, err := os.ReadFile(filepath.Join(root, name))
	must(t, err)

	return string(content)
}

// writeTempFile returns the path of a new file in a directory of its own.
func writeTempFile(t *testing.T, name, content string) string {
	t.Helper()

	path := filepath.Join(t.TempDir(), name)
	must(t, os.WriteFile(path, []byte(content), 0o600))

	return path
}

func must(t *testing.T, err error) {
	t.Helper()

	if err != nil {
		t.Fatal(err)
	}
}

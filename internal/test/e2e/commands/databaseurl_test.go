package commands

import (
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// Ignoring hostaddr would connect to another server than psql does with the same string.
func TestHostaddrIsAUsageError(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	for _, command := range []string{"start", "status", "setup"} {
		program := testenv.RunCommand(t, testenv.Command{
			Path: testenv.Binary(t),
			Args: []string{command, "--database-url", "host=127.0.0.1 port=1 hostaddr=127.0.0.2"},
		})

		e2e.ExpectError(t, program, e2e.ExitUsage, "--database-url.*hostaddr", "remove")
	}
}

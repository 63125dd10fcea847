package commands

import (
	"fmt"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestCommandsEndWhenPostgresFreezes(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	commands := [][]string{
		{"wait", "--timeout", "1h"},
		{"verify"},
		{"recover"},
		{"replay", "--since", "1h", "--yes"},
		{"prune", "--retention", "1h"},
		{"show", "order/a"},
		{"accept"},
		{"dead-letter", "list"},
		{"check"},
		{"setup"},
	}

	server := testenv.CopyPostgres(t, nil)
	o := e2e.NewOutboxOn(t, server, testenv.SharedNATS(t))

	// Each command begins by reading the definition, so all of them are in the middle of a statement.
	o.Begin("LOCK outbox_cdc.outbox_definition")

	programs := make([]*testenv.Program, len(commands))
	for i, command := range commands {
		programs[i] = o.Run(command...)
	}

	o.ExpectValue(fmt.Sprint(len(commands)), "SELECT count(*)::text FROM pg_locks WHERE NOT granted")
	server.Freeze(t)

	for i, program := range programs {
		if code := program.Wait(2 * testenv.Timeout); code == e2e.ExitOK {
			t.Errorf("%s has succeeded", commands[i][0])
		}

		e2e.ExpectContains(t, program.Stdout()+program.Stderr(), "PostgreSQL has stopped responding")
	}
}

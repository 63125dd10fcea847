package commands

import (
	"strings"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestDefaultOutboxNeverDependsOnTheOthers(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewUninstalledOutbox(t, testenv.CopyPostgres(t, nil))

	refunds := *o
	refunds.Slot = "refunds"
	refunds.Stream = "REFUNDS"
	refunds.Table = "refunds"
	refunds.ExpectBare("setup", "--table", "refunds")

	for _, command := range []string{"start --http off", "wait", "verify", "check", "recover", "uninstall --yes", "setup --update"} {
		e2e.ExpectError(t, o.RunBare(strings.Fields(command)...), e2e.ExitUsage, "this database has: refunds", "--slot")
	}

	e2e.ExpectError(t, o.RunBare("status"), e2e.ExitFailed, "no forwarder", "start --slot refunds$")

	o.ExpectBare("migrate", "up")
	o.RunBare("start", "--setup", "--http", "off").WaitLine(`"state":"streaming"`, testenv.Timeout)
	o.Insert("a", 1)
	o.ExpectSubjects("outbox.order.placed")

	refunds.Insert("a", 1)

	for _, command := range []string{"wait", "verify", "check"} {
		p := o.RunBare(command)
		p.WaitExit(e2e.ExitOK, 2*testenv.Timeout)
		e2e.ExpectContains(t, p.Stderr(), "not for outbox refunds", "outbox-cdc "+command+" --slot refunds")
	}

	refunds.StartStreaming()
	refunds.ExpectSubjects("refunds.order.placed")
}

func TestHelpAfterAnIDChangesNothing(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	poison := o.InsertEvent("a", "1", "elsewhere")
	o.DeliverAndStop("b", 1)

	e2e.ExpectContains(t, o.ExpectBare("dead-letter", "discard", poison, "--yes", "--help"), "Usage: outbox-cdc dead-letter discard")
	o.ExpectDeadLetters(poison)
}

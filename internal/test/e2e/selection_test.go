package e2e

import (
	"strings"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestDefaultOutboxNeverDependsOnTheOthers(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newUninstalledOutbox(t, testenv.CopyPostgres(t, nil))

	refunds := *o
	refunds.slot = "refunds"
	refunds.stream = "REFUNDS"
	refunds.table = "refunds"
	refunds.expectBare("setup", "--table", "refunds")

	for _, command := range []string{"start --http off", "wait", "verify", "check", "recover", "uninstall --yes", "setup --update"} {
		expectError(t, o.runBare(strings.Fields(command)...), exitUsage, "this database has: refunds", "--slot")
	}

	expectError(t, o.runBare("status"), exitFailed, "no forwarder", "start --slot refunds$")

	o.expectBare("migrate", "up")
	o.runBare("start", "--setup", "--http", "off").WaitLine(`"state":"streaming"`, testenv.Timeout)
	o.insert("a", 1)
	o.expectSubjects("outbox.order.placed")

	refunds.insert("a", 1)

	for _, command := range []string{"wait", "verify", "check"} {
		p := o.runBare(command)
		p.WaitExit(exitOK, 2*testenv.Timeout)
		expectContains(t, p.Stderr(), "not for outbox refunds", "outbox-cdc "+command+" --slot refunds")
	}

	refunds.startStreaming()
	refunds.expectSubjects("refunds.order.placed")
}

func TestHelpAfterAnIDChangesNothing(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	poison := o.insertEvent("a", "1", "elsewhere")
	o.deliverAndStop("b", 1)

	expectContains(t, o.expectBare("dead-letter", "discard", poison, "--yes", "--help"), "Usage: outbox-cdc dead-letter discard")
	o.expectDeadLetters(poison)
}

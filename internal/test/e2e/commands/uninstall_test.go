package commands

import (
	"fmt"
	"strings"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

const remainsSQL = `
	SELECT concat_ws(' ',
		(SELECT 'slot' FROM pg_replication_slots WHERE database = current_database() AND NOT temporary),
		(SELECT 'publication' FROM pg_publication),
		(SELECT 'schema' FROM pg_namespace WHERE nspname = 'outbox_cdc'))`

func TestUninstallLeavesOnlyTableAndStream(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t), e2e.InTable("domain_events"))
	leader := o.StartStreaming()
	standby := o.StartStandby()
	o.Insert("a", 3)
	o.ExpectAll()

	o.ExpectBare("uninstall", "--dry-run")
	o.ExpectValue("slot publication schema", remainsSQL)

	// The function is still ours once the table has a mapping.
	o.ExpectBare("setup", "--update", "--columns", "tenant=aggregate_id")

	e2e.ExpectContains(t, o.ExpectBare("uninstall", "--yes"),
		"DROP TABLE public.domain_events; DROP FUNCTION public.domain_events_append;", "nats stream rm "+o.Stream)

	for _, f := range []*e2e.Forwarder{leader, standby} {
		e2e.ExpectError(t, f.Program, e2e.ExitOperator, "uninstalled", "")
	}

	o.ExpectValue("", remainsSQL)
	o.ExpectStored(o.Rows()...)

	// The same outbox can be set up again.
	o.Run("setup", "--backfill", "none").WaitExit(e2e.ExitOK, testenv.Timeout)
	o.StartStreaming()
	o.Insert("b", 3)
	o.ExpectAll()
}

func TestUninstallRefusesToGiveUpEvents(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	tests := map[string]struct {
		prepare func(*e2e.Outbox)
		want    string
	}{
		"in the slot": {
			prepare: func(o *e2e.Outbox) { o.Insert("a", 3) },
			want:    "has 3 undelivered events",
		},
		"only in the slot": {
			prepare: func(o *e2e.Outbox) {
				o.Insert("a", 3)
				o.Exec("DELETE FROM outbox")
			},
			want: "has 3 undelivered events",
		},
		"only in the table": {
			prepare: func(o *e2e.Outbox) {
				o.DropSlot()
				o.Insert("a", 3)
			},
			want: "has 3 undelivered events",
		},
		"queued": {
			prepare: func(o *e2e.Outbox) {
				o.DeliverAndStop("a", 3)
				o.ExpectBare("replay", "--since", "1h")
			},
			want: "has 3 undelivered events",
		},
		"table dropped": {
			prepare: func(o *e2e.Outbox) {
				o.Insert("a", 3)
				o.Exec("DROP TABLE outbox")
			},
			want: "cannot be counted",
		},
		"dead letter": {
			prepare: func(o *e2e.Outbox) {
				o.InsertEvent("a", "1", "elsewhere")
				o.DeliverAndStop("b", 1)
			},
			want: "has 1 open dead letter",
		},
		"incident": {
			prepare: func(o *e2e.Outbox) {
				o.DeliverAndStop("a", 3)
				o.Exec("DELETE FROM outbox")
				o.DropSlot()
				o.ExpectBare("recover")
			},
			want: "has 1 open incident",
		},
	}

	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			o := e2e.NewOutbox(t, testenv.SharedNATS(t))
			test.prepare(o)

			for _, flag := range []string{"--dry-run", "--yes"} {
				e2e.ExpectError(t, o.RunBare("uninstall", flag), e2e.ExitOperator, test.want, "--accept")
			}
			o.ExpectValue("false", "SELECT removing::text FROM outbox_cdc.outbox_definition")

			o.ExpectBare("uninstall", "--accept", "--yes")
			o.ExpectValue("", remainsSQL)
		})
	}
}

func TestInterruptedUninstallBlocksRecoveryAndResumes(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.DeliverAndStop("a", 3)

	// The lock stops the command after it has dropped the slot.
	tx := o.Begin("LOCK TABLE outbox_cdc.outbox_gap IN SHARE MODE")
	p := o.RunBare("uninstall", "--yes")

	testenv.Eventually(t, testenv.Timeout, func() error {
		if remains := o.Value(remainsSQL); remains != "publication schema" {
			return fmt.Errorf("%s remain", remains)
		}
		return nil
	})

	p.Kill()
	if err := tx.Rollback(t.Context()); err != nil {
		t.Fatal(err)
	}

	for _, command := range []string{"recover", "setup", "slot create", "start --http off", "status"} {
		e2e.ExpectError(t, o.RunBare(strings.Fields(command)...), e2e.ExitOperator, "being uninstalled", "uninstall --yes")
	}

	o.ExpectBare("uninstall", "--yes")
	o.ExpectValue("", remainsSQL)
}

func TestUninstallKeepsWhatOthersMayUse(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.Exec("CREATE TABLE outbox_cdc.notes (id int)", "ALTER PUBLICATION "+o.Slot+" ADD TABLE outbox_cdc.notes")

	o.ExpectBare("uninstall", "--yes")
	o.ExpectValue("publication schema", remainsSQL)
	o.ExpectValue("0", "SELECT count(*)::text FROM outbox_cdc.outbox_receipt")
}

func TestUninstallDropsOnlyAPublicationOfOurs(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	tests := map[string]struct {
		create  func(*e2e.Outbox)
		remains string
	}{
		"adopted": {
			create:  func(o *e2e.Outbox) { o.Exec("CREATE PUBLICATION " + o.Slot + " FOR TABLE outbox") },
			remains: "publication",
		},
		"publication create": {
			create: func(o *e2e.Outbox) { o.Succeed("publication", "create") },
		},
		"recreated by hand": {
			create: func(o *e2e.Outbox) {
				o.Succeed("publication", "create")
				o.Exec("DROP PUBLICATION "+o.Slot, "CREATE PUBLICATION "+o.Slot+" FOR TABLE outbox")
			},
			remains: "publication",
		},
	}

	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			o := e2e.NewOutbox(t, testenv.SharedNATS(t), func(o *e2e.Outbox) {
				o.BypassProxies()
				o.Succeed("migrate", "up")
				test.create(o)
			})

			o.Succeed("uninstall", "--yes")
			o.ExpectValue(test.remains, remainsSQL)
		})
	}
}

func TestUninstallFinishesOnceItHasStoppedForwarders(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))

	// The trigger stands for a producer that commits just as the forwarders are told to stop.
	o.Exec(`
		CREATE FUNCTION produce() RETURNS trigger LANGUAGE plpgsql AS $$
			BEGIN PERFORM public.outbox_append('order', '1', 'placed'); RETURN NULL; END $$;
		CREATE TRIGGER produce AFTER UPDATE ON outbox_cdc.outbox_definition EXECUTE FUNCTION produce()`)

	e2e.ExpectContains(t, o.ExpectBare("uninstall", "--yes"), "1 event and all later ones will not be published")
	o.ExpectValue("", remainsSQL)
}

func TestRepeatedUninstallNeverSelectsAnotherOutbox(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewDocumentedOutbox(t)
	other := o.Sibling(e2e.InTable("other"))

	e2e.ExpectError(t, o.RunBare("uninstall", "--yes"), e2e.ExitUsage, "several outboxes", "--slot")

	o.Run("uninstall", "--yes").WaitExit(e2e.ExitOK, testenv.Timeout)
	e2e.ExpectError(t, o.Run("uninstall", "--yes"), e2e.ExitUsage, "there is no outbox outbox", "--slot")

	other.Run("check").WaitExit(e2e.ExitOK, testenv.Timeout)
}

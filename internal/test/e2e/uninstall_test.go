package e2e

import (
	"fmt"
	"strings"
	"testing"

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

	o := newOutbox(t, testenv.SharedNATS(t), inTable("domain_events"))
	leader := o.startStreaming()
	standby := o.startStandby()
	o.insert("a", 3)
	o.expectAll()

	o.expectBare("uninstall", "--dry-run")
	o.expectValue("slot publication schema", remainsSQL)

	// The function is still ours once the table has a mapping.
	o.expectBare("setup", "--update", "--columns", "tenant=aggregate_id")

	expectContains(t, o.expectBare("uninstall", "--yes"),
		"DROP TABLE public.domain_events; DROP FUNCTION public.domain_events_append;", "nats stream rm "+o.stream)

	for _, f := range []*forwarder{leader, standby} {
		expectError(t, f.Program, exitOperator, "uninstalled", "")
	}

	o.expectValue("", remainsSQL)
	o.expectStored(o.rows()...)

	// The same outbox can be set up again.
	o.run("setup", "--backfill", "none").WaitExit(exitOK, testenv.Timeout)
	o.startStreaming()
	o.insert("b", 3)
	o.expectAll()
}

func TestUninstallRefusesToGiveUpEvents(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	tests := map[string]struct {
		prepare func(*outbox)
		want    string
	}{
		"in the slot": {
			prepare: func(o *outbox) { o.insert("a", 3) },
			want:    "has 3 undelivered events",
		},
		"only in the slot": {
			prepare: func(o *outbox) {
				o.insert("a", 3)
				o.exec("DELETE FROM outbox")
			},
			want: "has 3 undelivered events",
		},
		"only in the table": {
			prepare: func(o *outbox) {
				o.dropSlot()
				o.insert("a", 3)
			},
			want: "has 3 undelivered events",
		},
		"queued": {
			prepare: func(o *outbox) {
				o.deliverAndStop("a", 3)
				o.expectBare("replay", "--since", "1h")
			},
			want: "has 3 undelivered events",
		},
		"table dropped": {
			prepare: func(o *outbox) {
				o.insert("a", 3)
				o.exec("DROP TABLE outbox")
			},
			want: "cannot be counted",
		},
		"dead letter": {
			prepare: func(o *outbox) {
				o.insertEvent("a", "1", "elsewhere")
				o.deliverAndStop("b", 1)
			},
			want: "has 1 open dead letter",
		},
		"incident": {
			prepare: func(o *outbox) {
				o.deliverAndStop("a", 3)
				o.exec("DELETE FROM outbox")
				o.dropSlot()
				o.expectBare("recover")
			},
			want: "has 1 open incident",
		},
	}

	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			o := newOutbox(t, testenv.SharedNATS(t))
			test.prepare(o)

			for _, flag := range []string{"--dry-run", "--yes"} {
				expectError(t, o.runBare("uninstall", flag), exitOperator, test.want, "--accept")
			}
			o.expectValue("false", "SELECT removing::text FROM outbox_cdc.outbox_definition")

			o.expectBare("uninstall", "--accept", "--yes")
			o.expectValue("", remainsSQL)
		})
	}
}

func TestInterruptedUninstallBlocksRecoveryAndResumes(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	o.deliverAndStop("a", 3)

	// The lock stops the command after it has dropped the slot.
	tx := o.begin("LOCK TABLE outbox_cdc.outbox_gap IN SHARE MODE")
	p := o.runBare("uninstall", "--yes")

	testenv.Eventually(t, testenv.Timeout, func() error {
		if remains := o.value(remainsSQL); remains != "publication schema" {
			return fmt.Errorf("%s remain", remains)
		}
		return nil
	})

	p.Kill()
	if err := tx.Rollback(t.Context()); err != nil {
		t.Fatal(err)
	}

	for _, command := range []string{"recover", "setup", "slot create", "start --http off", "status"} {
		expectError(t, o.runBare(strings.Fields(command)...), exitOperator, "being uninstalled", "uninstall --yes")
	}

	o.expectBare("uninstall", "--yes")
	o.expectValue("", remainsSQL)
}

func TestUninstallKeepsWhatOthersMayUse(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	o.exec("CREATE TABLE outbox_cdc.notes (id int)", "ALTER PUBLICATION "+o.slot+" ADD TABLE outbox_cdc.notes")

	o.expectBare("uninstall", "--yes")
	o.expectValue("publication schema", remainsSQL)
	o.expectValue("0", "SELECT count(*)::text FROM outbox_cdc.outbox_receipt")
}

func TestUninstallDropsOnlyAPublicationOfOurs(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	tests := map[string]struct {
		create  func(*outbox)
		remains string
	}{
		"adopted": {
			create:  func(o *outbox) { o.exec("CREATE PUBLICATION " + o.slot + " FOR TABLE outbox") },
			remains: "publication",
		},
		"publication create": {
			create: func(o *outbox) { o.succeed("publication", "create") },
		},
		"recreated by hand": {
			create: func(o *outbox) {
				o.succeed("publication", "create")
				o.exec("DROP PUBLICATION "+o.slot, "CREATE PUBLICATION "+o.slot+" FOR TABLE outbox")
			},
			remains: "publication",
		},
	}

	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			o := newOutbox(t, testenv.SharedNATS(t), func(o *outbox) {
				o.bypassProxies()
				o.succeed("migrate", "up")
				test.create(o)
			})

			o.succeed("uninstall", "--yes")
			o.expectValue(test.remains, remainsSQL)
		})
	}
}

func TestUninstallFinishesOnceItHasStoppedForwarders(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))

	// The trigger stands for a producer that commits just as the forwarders are told to stop.
	o.exec(`
		CREATE FUNCTION produce() RETURNS trigger LANGUAGE plpgsql AS $$
			BEGIN PERFORM public.outbox_append('order', '1', 'placed'); RETURN NULL; END $$;
		CREATE TRIGGER produce AFTER UPDATE ON outbox_cdc.outbox_definition EXECUTE FUNCTION produce()`)

	expectContains(t, o.expectBare("uninstall", "--yes"), "1 event and all later ones will not be published")
	o.expectValue("", remainsSQL)
}

func TestRepeatedUninstallNeverSelectsAnotherOutbox(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newDocumentedOutbox(t)
	other := o.sibling(inTable("other"))

	expectError(t, o.runBare("uninstall", "--yes"), exitUsage, "several outboxes", "--slot")

	o.run("uninstall", "--yes").WaitExit(exitOK, testenv.Timeout)
	expectError(t, o.run("uninstall", "--yes"), exitUsage, "there is no outbox outbox", "--slot")

	other.run("check").WaitExit(exitOK, testenv.Timeout)
}

package commands

import (
	"fmt"
	"strings"
	"testing"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// misconfigurations require operator action. In sql, SLOT represents the name of the slot and of
// the publication. wantError and wantHint are regular expressions.
var misconfigurations = map[string]struct {
	minPostgres int
	dropSlot    bool
	sql         string
	args        []string
	wantError   string
	wantHint    string
}{
	"missing slot": {
		dropSlot:  true,
		args:      []string{"--recover=false"},
		wantError: "slot",
		wantHint:  "outbox-cdc (setup|recover)",
	},
	"two-phase slot": {
		dropSlot:  true,
		sql:       "SELECT pg_create_logical_replication_slot('SLOT', 'pgoutput', false, true)",
		args:      []string{"--recover=false"},
		wantError: "slot",
		wantHint:  "outbox-cdc",
	},
	"wrong output plugin": {
		dropSlot:  true,
		sql:       "SELECT pg_create_logical_replication_slot('SLOT', 'test_decoding')",
		wantError: "slot",
		wantHint:  "--slot|outbox-cdc",
	},
	"physical slot": {
		dropSlot:  true,
		sql:       "SELECT pg_create_physical_replication_slot('SLOT')",
		wantError: "slot",
		wantHint:  "--slot|outbox-cdc",
	},
	"missing publication": {
		sql:       "DROP PUBLICATION SLOT",
		wantError: "publication",
		wantHint:  "outbox-cdc|CREATE PUBLICATION",
	},
	"publication without the table": {
		sql:       "ALTER PUBLICATION SLOT DROP TABLE outbox",
		wantError: "public.outbox",
		wantHint:  "ALTER PUBLICATION ob_.* ADD TABLE",
	},
	"publication without inserts": {
		sql:       "ALTER PUBLICATION SLOT SET (publish = 'update')",
		wantError: "insert",
		wantHint:  "ALTER PUBLICATION",
	},
	"publication without a column": {
		minPostgres: 15,
		sql:         "ALTER PUBLICATION SLOT SET TABLE outbox (event_id, event_type, aggregate_type)",
		wantError:   "omits column",
		wantHint:    "ALTER PUBLICATION",
	},
	"missing table": {
		sql:       "DROP TABLE outbox",
		wantError: "public.outbox",
		wantHint:  "restore the table|--table",
	},
	"renamed column": {
		sql:       "ALTER TABLE outbox RENAME COLUMN event_id TO uid",
		wantError: "event_id",
		wantHint:  "--columns event_id=uid$",
	},
	"renamed payload": {
		sql:       "ALTER TABLE outbox RENAME COLUMN payload TO body",
		wantError: "payload",
		wantHint:  "--columns",
	},
	"missing column for the subject": {
		sql:       "ALTER TABLE outbox DROP COLUMN event_type",
		wantError: "event_type",
		wantHint:  "--columns|--subject",
	},
	"subject not in the stream": {
		sql:       "UPDATE outbox_cdc.outbox_definition SET subject = 'elsewhere.{event_type}'",
		wantError: "elsewhere",
		wantHint:  "nats stream edit|--subject",
	},
}

func TestMisconfiguredStartExitsWith3AndAHint(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	for name, c := range misconfigurations {
		if testenv.Postgres(t).Major() < c.minPostgres {
			continue
		}

		t.Run(name, func(t *testing.T) {
			t.Parallel()

			o := e2e.NewOutbox(t, testenv.SharedNATS(t))
			if c.dropSlot {
				o.DropSlot()
			}
			if c.sql != "" {
				o.Exec(strings.ReplaceAll(c.sql, "SLOT", o.Slot))
			}

			e2e.ExpectError(t, o.Start(c.args...).Program, e2e.ExitOperator, c.wantError, c.wantHint)
		})
	}
}

// A forwarder that has already streamed does not exit. It is not ready until the cause is fixed.
func TestRunningForwarderWaitsForOperatorAction(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	const insertInto = `
		INSERT INTO %s (aggregate_type, aggregate_id, event_type, payload)
		VALUES ('order', 'during', 'placed', '{}')`

	cases := map[string]struct{ damage, fix func(*e2e.Outbox) }{
		"renamed table": {
			damage: func(o *e2e.Outbox) {
				o.Exec("ALTER TABLE outbox RENAME TO aside", fmt.Sprintf(insertInto, "aside"))
			},
			fix: func(o *e2e.Outbox) {
				o.Exec("ALTER TABLE aside RENAME TO outbox")
				o.Run("recover").WaitExit(0, 2*testenv.Timeout)
			},
		},
		"dropped publication": {
			damage: func(o *e2e.Outbox) {
				o.Exec("DROP PUBLICATION "+o.Slot, fmt.Sprintf(insertInto, "outbox"))
			},
			fix: func(o *e2e.Outbox) {
				o.Run("publication", "create").WaitExit(0, testenv.Timeout)
				o.Run("recover").WaitExit(0, 2*testenv.Timeout)
			},
		},
		"lost slot": {
			damage: func(o *e2e.Outbox) {
				o.DropSlot()
				o.Exec(fmt.Sprintf(insertInto, "outbox"))
			},
			fix: func(o *e2e.Outbox) {
				o.Run("recover").WaitExit(0, 2*testenv.Timeout)
			},
		},
		"stream without acknowledgements": {
			damage: func(o *e2e.Outbox) {
				o.UpdateStream(func(cfg *jetstream.StreamConfig) {
					cfg.NoAck = true
					cfg.AllowBatchPublish = false
				})
				o.Exec(fmt.Sprintf(insertInto, "outbox"))
			},
			fix: func(o *e2e.Outbox) {
				o.UpdateStream(func(cfg *jetstream.StreamConfig) {
					cfg.NoAck = false
					cfg.AllowBatchPublish = true
				})
			},
		},
	}

	for name, c := range cases {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			o := e2e.NewOutbox(t, testenv.SharedNATS(t))
			f := o.StartStreaming("--recover=false")
			o.Insert("before", 3)
			o.ExpectAll()
			o.WaitConfirmed()

			c.damage(o)
			f.WaitFailed()
			f.WaitMetric(`outbox_cdc_state{state="failed"}`, 1)

			c.fix(o)
			f.WaitReady()
			o.Insert("after", 3)
			o.ExpectAll()
			f.ExpectQuietLog()
		})
	}
}

package e2e

import (
	"fmt"
	"strings"
	"testing"

	"github.com/nats-io/nats.go/jetstream"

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

			o := newOutbox(t, testenv.SharedNATS(t))
			if c.dropSlot {
				o.dropSlot()
			}
			if c.sql != "" {
				o.exec(strings.ReplaceAll(c.sql, "SLOT", o.slot))
			}

			expectError(t, o.start(c.args...).Program, exitOperator, c.wantError, c.wantHint)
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

	cases := map[string]struct{ damage, fix func(*outbox) }{
		"renamed table": {
			damage: func(o *outbox) {
				o.exec("ALTER TABLE outbox RENAME TO aside", fmt.Sprintf(insertInto, "aside"))
			},
			fix: func(o *outbox) {
				o.exec("ALTER TABLE aside RENAME TO outbox")
				o.run("recover").WaitExit(0, 2*testenv.Timeout)
			},
		},
		"dropped publication": {
			damage: func(o *outbox) {
				o.exec("DROP PUBLICATION "+o.slot, fmt.Sprintf(insertInto, "outbox"))
			},
			fix: func(o *outbox) {
				o.run("publication", "create").WaitExit(0, testenv.Timeout)
				o.run("recover").WaitExit(0, 2*testenv.Timeout)
			},
		},
		"lost slot": {
			damage: func(o *outbox) {
				o.dropSlot()
				o.exec(fmt.Sprintf(insertInto, "outbox"))
			},
			fix: func(o *outbox) {
				o.run("recover").WaitExit(0, 2*testenv.Timeout)
			},
		},
		"stream without acknowledgements": {
			damage: func(o *outbox) {
				o.updateStream(func(cfg *jetstream.StreamConfig) {
					cfg.NoAck = true
					cfg.AllowBatchPublish = false
				})
				o.exec(fmt.Sprintf(insertInto, "outbox"))
			},
			fix: func(o *outbox) {
				o.updateStream(func(cfg *jetstream.StreamConfig) {
					cfg.NoAck = false
					cfg.AllowBatchPublish = true
				})
			},
		},
	}

	for name, c := range cases {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			o := newOutbox(t, testenv.SharedNATS(t))
			f := o.startStreaming("--recover=false")
			o.insert("before", 3)
			o.expectAll()
			o.waitConfirmed()

			c.damage(o)
			f.waitFailed()
			f.waitMetric(`outbox_cdc_state{state="failed"}`, 1)

			c.fix(o)
			f.waitReady()
			o.insert("after", 3)
			o.expectAll()
			f.expectQuietLog()
		})
	}
}

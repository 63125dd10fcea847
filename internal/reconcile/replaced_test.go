package reconcile

import (
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/reconcile/identity"
	"github.com/outbox-cdc/outbox-cdc/internal/test/outboxtest"
)

const serialTableSQL = `
	CREATE TABLE outbox (
		id serial, event_id serial UNIQUE, aggregate_type text, aggregate_id text, event_type text, payload jsonb)`

// newSerialOutbox returns an outbox whose leader has delivered the events 1 to 3.
func newSerialOutbox(t *testing.T) *outbox {
	t.Helper()

	o := newOutbox(t, outboxtest.Options{CreateTable: serialTableSQL})
	o.Insert(3)
	o.deliver()
	o.restart()

	return o
}

// replaceTable creates the table again, with some rows that the slot does not have.
func (o *outbox) replaceTable(rows int) {
	o.t.Helper()

	o.Exec("DROP TABLE outbox", serialTableSQL)
	o.Insert(rows)
	o.Exec("ALTER PUBLICATION " + o.Outbox.Publication + " ADD TABLE outbox")
}

// switchTable does what a leader does when it finds a new table.
func (o *outbox) switchTable() {
	o.t.Helper()

	o.Resume()
	o.run(func(conn *pg.Conn) error { return identity.SwitchTable(o.Context(), conn, o.Outbox, nil) })
	o.restart()
}

func TestRestartBeforeATableSwitchIsNoIncident(t *testing.T) {
	t.Parallel()

	o := newSerialOutbox(t)
	o.replaceTable(3)

	o.Resume()
	o.switchTable()

	o.expect(noRow, "true")
	o.expectUnnamedLoss(false)
}

func TestFormerTablesGapHoldsBackNoRow(t *testing.T) {
	t.Parallel()

	o := newSerialOutbox(t)
	o.miss(2)
	o.audit()
	o.expect("id > 3", noRow)

	o.replaceTable(5)
	o.switchTable()

	o.expect(noRow, "true")
	o.expectUnnamedLoss(true)
}

func TestNewTableWithOtherIDTypeIsPublished(t *testing.T) {
	t.Parallel()

	o := newSerialOutbox(t)
	o.replaceTable(5)
	o.Exec("ALTER TABLE outbox ALTER event_id TYPE bigint")
	o.switchTable()

	o.expect(noRow, "true")
}

func TestNewTableWithoutDeliveredRowsIsAnIncident(t *testing.T) {
	t.Parallel()

	o := newSerialOutbox(t)
	o.replaceTable(0)
	o.switchTable()

	o.expectUnnamedLoss(true)
}

package preflight_test

import (
	"slices"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/config"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/jsadmin"
	"github.com/outbox-cdc/outbox-cdc/internal/preflight"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/store/slot"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// observed is what the rules that perform no I/O are given.
type observed struct {
	catalog.Installation

	limits catalog.ReplicationLimits
	stream sink.StreamStatus
}

// newObserved describes an outbox with which no rule finds fault.
func newObserved() *observed {
	outbox := config.Request{}.Propose()
	outbox.Phase = config.Stored

	table := &catalog.Table{IsTable: true}
	for _, name := range outbox.MappedColumns() {
		table.Columns = append(table.Columns, catalog.Column{
			Name: name, Category: catalog.CategoryString, BaseType: catalog.TypeTimestampTZ, IsUnique: true,
		})
	}

	set := catalog.Migrations(outbox)

	return &observed{
		Installation: catalog.Installation{
			Outbox: outbox,
			Server: catalog.Server{WALLevel: "logical", CanReplicate: true, CanCreateTemporary: true},
			Schema: catalog.Schema{Set: set, TableExists: true, Version: set.Latest()},
			Table:  table,
			Slot:   &slot.Info{},
			Publication: &catalog.Publication{
				Publish: []string{"insert"},
				Tables:  []catalog.PublishedTable{{Schema: outbox.Table.Schema, Table: outbox.Table.Name}},
			},
		},
		limits: catalog.ReplicationLimits{FreeSlots: slot.NeededToCreate},
		stream: sink.StreamStatus{
			Exists:        true,
			Subjects:      preflight.DefaultSubjects(outbox.Subject),
			Retention:     "limits",
			Storage:       "file",
			Replicas:      1,
			AllowBatched:  true,
			AllowAtomic:   true,
			ServerVersion: "2.14.0",
		},
	}
}

func (o *observed) evaluate(t *testing.T) preflight.Findings {
	t.Helper()

	// NATS is asked only about a stream that does not exist.
	streamFindings, err := preflight.Stream(t.Context(), nil, o.stream, jsadmin.StreamSpec{}, o.Outbox)
	if err != nil {
		t.Fatal(err)
	}

	return slices.Concat(
		preflight.Installation(&o.Installation),
		preflight.OccurredAt(&o.Installation),
		preflight.FreeSlots(&o.Installation, o.limits),
		preflight.ReplicationRole(o.Server),
		preflight.TemporaryTables(o.Server),
		streamFindings,
	)
}

func (o *observed) column(field decode.Field) *catalog.Column {
	return o.Table.Column(o.Outbox.Columns.Column(field))
}

const (
	nothing     preflight.Operations = 0
	exceptSetup                      = preflight.Everything &^ preflight.Setup
)

var rules = []struct {
	code   fault.Code
	blocks preflight.Operations
	damage func(*observed)
}{
	{fault.CodeServerWALLevel, preflight.Everything, func(o *observed) { o.Server.WALLevel = "replica" }},
	{fault.CodeServerSynchronousStandby, nothing, func(o *observed) { o.Server.SyncStandbyNames = "*" }},
	{fault.CodeServerRole, preflight.Everything, func(o *observed) { o.Server.CanReplicate = false }},
	{fault.CodeServerTemporary, preflight.Setup | preflight.Repair, func(o *observed) { o.Server.CanCreateTemporary = false }},
	{fault.CodeServerSlots, preflight.Setup | preflight.Repair, func(o *observed) { o.limits.FreeSlots = 0 }},
	{fault.CodeServerSlots, nothing, func(o *observed) { o.limits.FreeSlots = 1 }},

	{fault.CodeTableMissing, exceptSetup, func(o *observed) { o.Table = nil }},
	{fault.CodeTableMissing, preflight.Everything, func(o *observed) {
		o.Table = nil
		o.Schema.IsTableDropped = true
	}},
	{fault.CodeTableMissing, preflight.Everything, func(o *observed) {
		o.Renamed = &catalog.RenamedTable{Name: decode.TableName{Schema: "public", Name: "events"}, Table: o.Table}
		o.Table = nil
	}},
	{fault.CodeTableKind, preflight.Everything, func(o *observed) { o.Table.IsTable = false }},
	{fault.CodeTableUnlogged, preflight.Everything, func(o *observed) { o.Table.Unlogged = []decode.TableName{o.Outbox.Table} }},
	{fault.CodeTableInherited, preflight.Everything, func(o *observed) { o.Table.HasChildren = true }},
	{fault.CodeTableRowSecurity, preflight.Repair, func(o *observed) { o.Table.RowSecurity = true }},
	{fault.CodeTableShadowed, nothing, func(o *observed) { o.Alternatives.ShadowingTable = "shop.outbox" }},
	{fault.CodeTableColumn, preflight.Forwarding, func(o *observed) { o.column(decode.FieldPayload).Name = "body" }},
	{fault.CodeTableColumnType, preflight.Forwarding, func(o *observed) { o.column(decode.FieldPayload).Category = "N" }},
	{fault.CodeTableColumnType, preflight.Forwarding, func(o *observed) { o.column(decode.FieldOccurredAt).BaseType = "boolean" }},
	{fault.CodeTableUniqueID, preflight.Forwarding, func(o *observed) { o.column(decode.FieldEventID).IsUnique = false }},
	{fault.CodeTableNoTime, nothing, func(o *observed) { o.column(decode.FieldOccurredAt).Name = "other" }},

	{fault.CodePublicationMissing, exceptSetup, func(o *observed) { o.Publication = nil }},
	{fault.CodePublicationPublish, preflight.Everything, func(o *observed) { o.Publication.Publish = nil }},
	{fault.CodePublicationPublish, nothing, func(o *observed) { o.Publication.Publish = []string{"insert", "delete"} }},
	{fault.CodePublicationTable, preflight.Everything, func(o *observed) { o.Publication.Tables = nil }},
	{fault.CodePublicationRoot, preflight.Everything, func(o *observed) { o.Table.IsPartitioned = true }},
	{fault.CodePublicationColumns, preflight.Everything, func(o *observed) { o.Publication.Tables[0].Columns = []string{"id"} }},

	{fault.CodeSchemaPrivileges, preflight.Everything, func(o *observed) { o.Schema.MissingPrivilege = "USAGE" }},
	{fault.CodeSchemaUserTable, preflight.Everything, func(o *observed) {
		o.Schema.Set.Migrations = o.Schema.Set.Migrations[1:]
		o.Schema.TableExists = false
	}},
	{fault.CodeSchemaDamaged, preflight.Everything, func(o *observed) { o.Schema.MissingTables = []string{"outbox_gap"} }},
	{fault.CodeSchemaOutdated, exceptSetup, func(o *observed) { o.Schema.Version = 0 }},
	{fault.CodeSchemaNewer, nothing, func(o *observed) { o.Schema.Version++ }},
	{fault.CodeSchemaExposed, nothing, func(o *observed) { o.Schema.DefaultGrants = []catalog.DefaultGrant{{Grantee: "app"}} }},
	{fault.CodeDeadLetterPrivileges, preflight.Forwarding, func(o *observed) { o.DeadLetters = &catalog.Table{} }},
	{fault.CodeReceiptPrivileges, preflight.Start | preflight.Setup, func(o *observed) {
		o.MissingReceiptGrants = catalog.RequiredGrants(o.Outbox).Internal()
	}},

	{fault.CodeSlotMissing, preflight.Start | preflight.Publish, func(o *observed) { o.Slot = nil }},
	{fault.CodeSlotTwoPhase, preflight.Forwarding, func(o *observed) { o.Slot.TwoPhase = true }},
	{fault.CodeSlotLost, preflight.Forwarding, func(o *observed) { o.Slot.WALStatus = new("lost") }},
	{fault.CodeSlotUnreserved, nothing, func(o *observed) { o.Slot.WALStatus = new("unreserved") }},
	{fault.CodeSlotFailover, nothing, func(o *observed) { o.Slot.Failover = new(false) }},

	{fault.CodeStreamDiffers, preflight.Setup, func(o *observed) { o.stream.Retention = "workqueue" }},
	{fault.CodeStreamDiffers, preflight.Setup, func(o *observed) { o.stream.Storage = "memory" }},
	{fault.CodeStreamDiffers, preflight.Setup, func(o *observed) { o.stream.Subjects = []string{"outbox.order.>"} }},
	{fault.CodeStreamUnusable, preflight.Everything, func(o *observed) { o.stream.Subjects = []string{"other.>"} }},
	{fault.CodeStreamBatches, nothing, func(o *observed) { o.stream.AllowBatched = false }},
	{fault.CodeStreamAsync, nothing, func(o *observed) { o.stream.AsyncPersist = true }},
	{fault.CodeStreamReplicas, nothing, func(o *observed) { o.stream.Clustered = true }},
}

func TestSoundOutboxHasNoFindings(t *testing.T) {
	t.Parallel()

	if findings := newObserved().evaluate(t); len(findings) > 0 {
		t.Errorf("findings without a cause: %v", findings)
	}
}

func TestEachRuleSaysWhatItBlocks(t *testing.T) {
	t.Parallel()

	for _, rule := range rules {
		t.Run(string(rule.code), func(t *testing.T) {
			t.Parallel()

			o := newObserved()
			rule.damage(o)

			findings := o.evaluate(t)
			if !findings.Has(rule.code) {
				t.Fatalf("it is not among the findings: %v", findings)
			}

			for _, operation := range []preflight.Operations{preflight.Start, preflight.Publish, preflight.Setup, preflight.Repair} {
				if got := findings.For(operation).Failures().Has(rule.code); got != (rule.blocks&operation != 0) {
					t.Errorf("it blocks operation %d: %t", operation, got)
				}
			}
		})
	}
}

func TestPrivilegesSayNothingAboutAnotherRole(t *testing.T) {
	t.Parallel()

	o := newObserved()
	o.Server.CanReplicate = false
	o.Schema.MissingPrivilege = "USAGE"
	o.DeadLetters = &catalog.Table{}
	o.MissingReceiptGrants = catalog.RequiredGrants(o.Outbox).Internal()
	o.Server.WALLevel = "replica"

	if findings := o.evaluate(t).ForAnotherRole(); len(findings) != 1 || !findings.Has(fault.CodeServerWALLevel) {
		t.Errorf("findings = %v, want only that of wal_level", findings)
	}
}

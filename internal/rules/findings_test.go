package rules_test

import (
	"slices"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/store/slot"
	"github.com/outbox-cdc/outbox-cdc/internal/store/stream"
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
	outbox := definition.Request{}.Propose()
	outbox.Lifecycle = definition.Stored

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
			Subjects:      rules.DefaultSubjects(outbox.Subject),
			Retention:     "limits",
			Storage:       "file",
			Replicas:      1,
			AllowBatched:  true,
			AllowAtomic:   true,
			ServerVersion: "2.14.0",
		},
	}
}

func (o *observed) evaluate(t *testing.T) rules.Findings {
	t.Helper()

	// NATS is asked only about a stream that does not exist.
	streamFindings, err := rules.Stream(t.Context(), nil, o.stream, stream.Spec{}, o.Outbox)
	if err != nil {
		t.Fatal(err)
	}

	return slices.Concat(
		rules.Installation(&o.Installation),
		rules.AggregateID(&o.Installation),
		rules.OccurredAt(&o.Installation),
		rules.FreeSlots(&o.Installation, o.limits),
		rules.ReplicationRole(o.Server),
		rules.TemporaryTables(o.Server),
		streamFindings,
	)
}

func (o *observed) column(field decode.Field) *catalog.Column {
	return o.Table.Column(o.Outbox.Columns.Column(field))
}

const (
	nothing     rules.Operations = 0
	exceptSetup                  = rules.Everything &^ rules.Setup
)

var ruleCases = []struct {
	code   fault.Code
	blocks rules.Operations
	damage func(*observed)
}{
	{fault.CodeServerWALLevel, rules.Everything, func(o *observed) { o.Server.WALLevel = "replica" }},
	{fault.CodeServerSynchronousStandby, nothing, func(o *observed) { o.Server.SyncStandbyNames = "*" }},
	{fault.CodeServerRole, rules.Everything, func(o *observed) { o.Server.CanReplicate = false }},
	{fault.CodeServerTemporary, rules.Setup | rules.Repair, func(o *observed) { o.Server.CanCreateTemporary = false }},
	{fault.CodeServerSlots, rules.Setup | rules.Repair, func(o *observed) { o.limits.FreeSlots = 0 }},
	{fault.CodeServerSlots, nothing, func(o *observed) { o.limits.FreeSlots = 1 }},

	{fault.CodeTableMissing, exceptSetup, func(o *observed) { o.Table = nil }},
	{fault.CodeTableMissing, rules.Everything, func(o *observed) {
		o.Table = nil
		o.Schema.IsTableDropped = true
	}},
	{fault.CodeTableMissing, rules.Everything, func(o *observed) {
		o.Renamed = &catalog.RenamedTable{Name: decode.TableName{Schema: "public", Name: "events"}, Table: o.Table}
		o.Table = nil
	}},
	{fault.CodeTableKind, rules.Everything, func(o *observed) { o.Table.IsTable = false }},
	{fault.CodeTableUnlogged, rules.Everything, func(o *observed) { o.Table.Unlogged = []decode.TableName{o.Outbox.Table} }},
	{fault.CodeTableInherited, rules.Everything, func(o *observed) { o.Table.HasChildren = true }},
	{fault.CodeTableRowSecurity, rules.Repair, func(o *observed) { o.Table.RowSecurity = true }},
	{fault.CodeTableShadowed, nothing, func(o *observed) { o.Alternatives.ShadowingTable = "shop.outbox" }},
	{fault.CodeTableColumn, rules.Forwarding, func(o *observed) { o.column(decode.FieldPayload).Name = "body" }},
	{fault.CodeTableColumnType, rules.Forwarding, func(o *observed) { o.column(decode.FieldPayload).Category = "N" }},
	{fault.CodeTableColumnType, rules.Forwarding, func(o *observed) { o.column(decode.FieldOccurredAt).BaseType = "boolean" }},
	{fault.CodeTableUniqueID, rules.Forwarding, func(o *observed) { o.column(decode.FieldEventID).IsUnique = false }},
	{fault.CodeTableNoAggregateID, nothing, func(o *observed) { o.column(decode.FieldAggregateID).Name = "other" }},
	{fault.CodeTableNoTime, nothing, func(o *observed) { o.column(decode.FieldOccurredAt).Name = "other" }},

	{fault.CodePublicationMissing, exceptSetup, func(o *observed) { o.Publication = nil }},
	{fault.CodePublicationPublish, rules.Everything, func(o *observed) { o.Publication.Publish = nil }},
	{fault.CodePublicationPublish, nothing, func(o *observed) { o.Publication.Publish = []string{"insert", "delete"} }},
	{fault.CodePublicationTable, rules.Everything, func(o *observed) { o.Publication.Tables = nil }},
	{fault.CodePublicationRoot, rules.Everything, func(o *observed) { o.Table.IsPartitioned = true }},
	{fault.CodePublicationColumns, rules.Everything, func(o *observed) { o.Publication.Tables[0].Columns = []string{"id"} }},

	{fault.CodeSchemaPrivileges, rules.Everything, func(o *observed) { o.Schema.MissingPrivilege = "USAGE" }},
	{fault.CodeSchemaUserTable, rules.Everything, func(o *observed) {
		o.Schema.Set.Migrations = o.Schema.Set.Migrations[1:]
		o.Schema.TableExists = false
	}},
	{fault.CodeSchemaDamaged, rules.Everything, func(o *observed) { o.Schema.MissingTables = []string{"outbox_gap"} }},
	{fault.CodeSchemaOutdated, exceptSetup, func(o *observed) { o.Schema.Version = 0 }},
	{fault.CodeSchemaNewer, nothing, func(o *observed) { o.Schema.Version++ }},
	{fault.CodeSchemaExposed, nothing, func(o *observed) { o.Schema.DefaultGrants = []catalog.DefaultGrant{{Grantee: "app"}} }},
	{fault.CodeDeadLetterPrivileges, rules.Forwarding, func(o *observed) { o.DeadLetters = &catalog.Table{} }},
	{fault.CodeReceiptPrivileges, rules.Start | rules.Setup, func(o *observed) {
		o.MissingReceiptGrants = catalog.RequiredGrants(o.Outbox).Internal()
	}},

	{fault.CodeSlotMissing, rules.Start | rules.Publish, func(o *observed) { o.Slot = nil }},
	{fault.CodeSlotTwoPhase, rules.Forwarding, func(o *observed) { o.Slot.TwoPhase = true }},
	{fault.CodeSlotLost, rules.Forwarding, func(o *observed) { o.Slot.WALStatus = new("lost") }},
	{fault.CodeSlotUnreserved, nothing, func(o *observed) { o.Slot.WALStatus = new("unreserved") }},
	{fault.CodeSlotFailover, nothing, func(o *observed) { o.Slot.Failover = new(false) }},

	{fault.CodeStreamDiffers, rules.Setup, func(o *observed) { o.stream.Retention = "workqueue" }},
	{fault.CodeStreamDiffers, rules.Setup, func(o *observed) { o.stream.Storage = "memory" }},
	{fault.CodeStreamDiffers, rules.Setup, func(o *observed) { o.stream.Subjects = []string{"outbox.order.>"} }},
	{fault.CodeStreamUnusable, rules.Everything, func(o *observed) { o.stream.Subjects = []string{"other.>"} }},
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

	for _, rule := range ruleCases {
		t.Run(string(rule.code), func(t *testing.T) {
			t.Parallel()

			o := newObserved()
			rule.damage(o)

			findings := o.evaluate(t)
			if !findings.Has(rule.code) {
				t.Fatalf("it is not among the findings: %v", findings)
			}

			for _, operation := range []rules.Operations{rules.Start, rules.Publish, rules.Setup, rules.Repair} {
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

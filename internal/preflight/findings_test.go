package preflight_test

import (
	"testing"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/config"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/preflight"
	"github.com/outbox-cdc/outbox-cdc/internal/slot"
)

// describedInstallation has a sound server, table and publication, as the catalog would describe them.
func describedInstallation() *catalog.Installation {
	outbox := config.Request{}.Propose()
	outbox.Phase = config.Stored

	table := &catalog.Table{IsTable: true}
	for _, name := range outbox.MappedColumns() {
		table.Columns = append(table.Columns, catalog.Column{
			Name: name, Category: catalog.CategoryString, BaseType: catalog.TypeTimestampTZ, IsUnique: true,
		})
	}

	return &catalog.Installation{
		Outbox: outbox,
		Server: catalog.Server{WALLevel: "logical", CanCreateTemporary: true},
		Schema: catalog.Schema{Set: catalog.Migrations(outbox)},
		Table:  table,
		Publication: &catalog.Publication{
			Publish: []string{"insert"},
			Tables:  []catalog.PublishedTable{{Schema: outbox.Table.Schema, Table: outbox.Table.Name}},
		},
	}
}

func TestEachRuleSaysWhatItBlocks(t *testing.T) {
	t.Parallel()

	type installation = catalog.Installation

	const exceptSetup = preflight.Everything &^ preflight.Setup

	tests := map[fault.Code]struct {
		damage func(*installation)
		blocks preflight.Operations
	}{
		fault.CodeServerWALLevel:           {func(i *installation) { i.Server.WALLevel = "replica" }, preflight.Everything},
		fault.CodeServerSynchronousStandby: {func(i *installation) { i.Server.SyncStandbyNames = "*" }, 0},
		fault.CodeServerTemporary:          {func(i *installation) { i.Server.CanCreateTemporary = false }, preflight.Setup | preflight.Repair},
		fault.CodeTableKind:                {func(i *installation) { i.Table.IsTable = false }, preflight.Everything},
		fault.CodeTableUnlogged:            {func(i *installation) { i.Table.Unlogged = []decode.TableName{i.Outbox.Table} }, preflight.Everything},
		fault.CodeTableInherited:           {func(i *installation) { i.Table.HasChildren = true }, preflight.Everything},
		fault.CodeTableRowSecurity:         {func(i *installation) { i.Table.RowSecurity = true }, preflight.Repair},
		fault.CodeTableShadowed:            {func(i *installation) { i.Alternatives.ShadowingTable = "shop.outbox" }, 0},
		fault.CodeTableColumn:              {func(i *installation) { i.Table.Columns = i.Table.Columns[:1] }, preflight.Forwarding},
		fault.CodeTableUniqueID:            {func(i *installation) { i.Table.Columns[0].IsUnique = false }, preflight.Forwarding},
		fault.CodePublicationMissing:       {func(i *installation) { i.Publication = nil }, exceptSetup},
		fault.CodePublicationPublish:       {func(i *installation) { i.Publication.Publish = nil }, preflight.Everything},
		fault.CodePublicationTable:         {func(i *installation) { i.Publication.Tables = nil }, preflight.Everything},
		fault.CodePublicationRoot:          {func(i *installation) { i.Table.IsPartitioned = true }, preflight.Everything},
		fault.CodeSlotTwoPhase:             {func(i *installation) { i.Slot = &slot.Info{TwoPhase: true} }, preflight.Forwarding},
		fault.CodeReceiptPrivileges: {
			func(i *installation) { i.MissingReceiptGrants = catalog.RequiredGrants(i.Outbox).Internal() },
			preflight.Start | preflight.Setup,
		},
	}

	evaluate := func(inst *installation) preflight.Findings {
		return append(preflight.Installation(inst), preflight.TemporaryTables(inst.Server)...)
	}

	for code, test := range tests {
		inst := describedInstallation()
		if evaluate(inst).Has(code) {
			t.Errorf("%s is reported without a cause", code)
		}

		test.damage(inst)

		findings := evaluate(inst)
		if !findings.Has(code) {
			t.Errorf("%s is not reported", code)
		}

		for _, operation := range []preflight.Operations{preflight.Start, preflight.Publish, preflight.Setup, preflight.Repair} {
			if got := findings.For(operation).Failures().Has(code); got != (test.blocks&operation != 0) {
				t.Errorf("%s blocks operation %d: %t", code, operation, got)
			}
		}
	}
}

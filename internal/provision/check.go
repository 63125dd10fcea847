package provision

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/outbox-cdc/outbox-cdc/internal/config"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
)

// Check returns what is wrong, in the order in which it should be fixed.
func (pg Postgres) Check(names config.Outbox) Findings {
	var fs Findings
	if pg.Server.WALLevel != "logical" {
		fs.fail("server-wal-level", "ALTER SYSTEM SET wal_level = 'logical'",
			"wal_level is %s, not logical; a change needs a restart of PostgreSQL", pg.Server.WALLevel)
	}
	if strings.Contains(pg.Server.SyncStandbyNames, "*") {
		fs.warn("server-synchronous-standby", "ALTER SYSTEM SET synchronous_standby_names = 'STANDBY'",
			"synchronous_standby_names is '%s': commits may wait for the forwarder", pg.Server.SyncStandbyNames)
	}
	if pg.Namesake != "" {
		fs.warn("table-shadowed", "outbox-cdc check --table "+pg.Namesake,
			"the search_path has both %s and %s: one shadows the other, and only the former is forwarded", names.Table, pg.Namesake)
	}
	if pg.Table == nil {
		fs.fail("table-missing", "outbox-cdc setup", "table %s does not exist in database %s%s", names.Table, pg.Server.Database,
			pg.SimilarTables)
	} else {
		fs.checkTable(pg, names)
	}
	if pg.Publication == nil {
		fs.fail("publication-missing", "outbox-cdc setup", "publication %s does not exist in database %s%s", quoted(names.Publication),
			pg.Server.Database, pg.OtherSlots)
	} else if pg.Table != nil {
		fs.checkPublication(pg, names)
	}
	fs = append(fs, pg.Schema.Check(LevelWarn)...)
	fs.checkSlot(pg, names)
	fs.checkDeadLetters(pg, names)
	for _, g := range pg.missingReceiptGrants {
		fs.fail(CodeReceiptPrivileges, g.sql(pg.Server.Role), "role %s lacks privileges on table %s", pg.Server.Role, g.table)
	}
	return fs
}

func (fs *Findings) checkTable(pg Postgres, names config.Outbox) {
	t := pg.Table
	if t.Kind != "r" && t.Kind != "p" {
		fs.fail("table-kind", "outbox-cdc setup --table NAME", "%s is not a table", names.Table)
		return
	}
	if t.Unlogged != nil {
		fs.fail("table-unlogged", "ALTER TABLE "+*t.Unlogged+" SET LOGGED", "table %s is unlogged: its rows are not in the WAL", *t.Unlogged)
	}
	if t.Children {
		fs.fail("table-inherited", "ALTER TABLE child NO INHERIT "+names.Table.String(),
			"table %s has child tables: their rows would not be forwarded", names.Table)
	}
	if t.RowSecurity {
		fs.warn("table-row-security", "ALTER ROLE "+quoted(pg.Server.Role)+" BYPASSRLS",
			"table %s has row-level security: commands that read it fail", names.Table)
	}
	for _, field := range []decode.Field{decode.FieldPayload, decode.FieldHeaders} {
		if c := t.Column(names.Columns.Column(field)); c != nil && c.Category != "S" && c.Category != "U" { // strings; JSON and bytea
			fix := fmt.Sprintf("ALTER TABLE %s ALTER COLUMN %s TYPE text", names.Table, quoted(c.Name))
			if c.Type == "oid" { // the number of a large object
				fix += " USING convert_from(lo_get(" + quoted(c.Name) + "), 'UTF8')"
			}
			fs.fail("table-column-type", fix, "column %s has type %s, which cannot hold the %s", quoted(c.Name), c.Type, field)
		}
	}
	for _, need := range needs(names) {
		column := t.Column(need.column)
		switch {
		case column == nil:
			var have []string
			for _, c := range t.Columns {
				have = append(have, quoted(c.Name))
			}
			fs.fail("table-column", fmt.Sprintf("--columns %s=COLUMN", need.field), "table %s has no column %s for %s; it has: %s",
				names.Table, quoted(need.column), need.field, strings.Join(have, ", "))
		case pg.Replay != nil && pg.Replay.Column(need.column) == nil: // it was mapped after setup
			replay := names.Table.Replay()
			fs.warn("table-replay-column", fmt.Sprintf("ALTER TABLE %s ADD COLUMN %s %s", replay, quoted(column.Name), column.Type),
				"table %s lacks the mapped column %s: no event can be sent again", replay, quoted(column.Name))
		}
	}
}

type need struct{ field, column string }

// needs lists the columns without which the forwarder refuses the table: event id and payload, those of the
// subject template, and those that the user has mapped by name.
func needs(n config.Outbox) []need {
	var needs []need
	for i := range decode.NumFields {
		field := decode.Field(i)
		required := field == decode.FieldEventID || field == decode.FieldPayload || strings.Contains(n.Subject, "{"+field.String()+"}")
		if required || n.Columns.Explicit(field) {
			needs = append(needs, need{field.String(), n.Columns.Column(field)})
		}
	}
	for _, extra := range n.Columns.Extra() {
		needs = append(needs, need{extra.Name, extra.Column})
	}
	return needs
}

func (fs *Findings) checkPublication(pg Postgres, names config.Outbox) {
	p, alter := pg.Publication, "ALTER PUBLICATION "+quoted(names.Publication)
	if !slices.Equal(p.Publish, []string{"insert"}) {
		level := LevelWarn
		if !slices.Contains(p.Publish, "insert") {
			level = LevelFail
		}
		fs.add(level, "publication-publish", alter+" SET (publish = 'insert')", "publication %s publishes %s, not insert",
			quoted(p.Name), cmp.Or(strings.Join(p.Publish, ", "), "nothing"))
	}
	published := names.Table.String()
	if pg.Table.Kind == "p" && !p.ViaPartitionRoot {
		fs.warn("publication-root", alter+" SET (publish_via_partition_root = true)",
			"publication %s publishes the partitions of %s, not the table itself", quoted(p.Name), names.Table)
		if len(pg.Table.Partitions) == 0 {
			return // it cannot list the table yet
		}
		published = pg.Table.Partitions[0]
	}
	entry := p.Find(published)
	if entry == nil {
		fs.fail("publication-table", alter+" ADD TABLE "+names.Table.String(),
			"publication %s does not hold table %s; after the fix, outbox-cdc recover sends what was missed", quoted(p.Name), names.Table)
		return
	}
	for _, need := range needs(names) {
		column := pg.Table.Column(need.column)
		listed := entry.Columns == nil || slices.Contains(entry.Columns, need.column) // before 18 generated ones too
		if column == nil || listed && (column.Generated == "" || pg.Server.VersionNumber >= 180000) {
			continue
		}
		fix := alter + " SET TABLE " + names.Table.String() + ", " + names.Table.Replay().String()
		switch {
		case column.Generated == "s" && pg.Server.VersionNumber >= 180000:
			fix = alter + " SET (publish_generated_columns = stored)"
		case column.Generated == "s":
			fix = fmt.Sprintf("ALTER TABLE %s ALTER COLUMN %s DROP EXPRESSION", names.Table, quoted(need.column))
		case column.Generated == "v":
			fix = fmt.Sprintf("--columns %s=COLUMN", need.field)
		}
		fs.fail("publication-columns", fix, "publication %s leaves out column %s, which is needed for %s", quoted(p.Name),
			quoted(need.column), need.field)
	}
	if replay := names.Table.Replay(); p.Find(replay.String()) == nil {
		fs.warn(codeReplay, alter+" ADD TABLE "+replay.String(), "publication %s does not hold table %s: no event can be sent again",
			quoted(p.Name), replay)
	}
}

func (fs *Findings) checkSlot(pg Postgres, names config.Outbox) {
	s := pg.Slot
	if s == nil {
		fs.fail("slot-missing", "outbox-cdc recover", "slot %s does not exist%s", names.Slot, pg.OtherSlots)
		return
	}
	var foreign *fault.Error
	switch {
	case errors.As(ForeignSlot(s, pg.Server.Database), &foreign):
		fs.fail(foreign.Code, foreign.Hint, "%s", foreign.What)
	case s.TwoPhase:
		fs.fail("slot-two-phase", "outbox-cdc recover", "slot %s has two_phase, which the forwarder cannot read", names.Slot)
	case s.Lost():
		fs.fail("slot-lost", "outbox-cdc recover", "slot %s is lost (%s): the server no longer keeps its WAL", names.Slot,
			*cmp.Or(s.InvalidationReason, new("wal_removed")))
	case s.WALStatus != nil && *s.WALStatus == "unreserved":
		fs.warn("slot-unreserved", "ALTER SYSTEM SET max_slot_wal_keep_size = -1",
			"slot %s is about to be lost: it needs more WAL than max_slot_wal_keep_size allows", names.Slot)
	case s.Failover != nil && !*s.Failover:
		fs.warn("slot-failover", "outbox-cdc recover", "slot %s has no failover: standby servers do not keep a copy", names.Slot)
	}
}

func (fs *Findings) checkDeadLetters(pg Postgres, names config.Outbox) {
	t, rights := pg.DeadLetters, []string{"SELECT", "INSERT", "UPDATE"}
	if t == nil {
		fs.fail("dead-letter-table", "outbox-cdc migrate up",
			"table %s does not exist: there is no place for events that can never be published", names.DeadLetterTable())
	} else if !t.allows(rights) {
		fs.fail("dead-letter-privileges", fmt.Sprintf("GRANT %s ON %s TO %s", strings.Join(rights, ", "), names.DeadLetterTable(),
			quoted(pg.Server.Role)),
			"role %s may not write to table %s", pg.Server.Role, names.DeadLetterTable())
	}
}

func quoted(name string) string { return decode.TableName{Name: name}.String() }

// Sendable returns why rows in the replay table would not reach the stream, apart from the slot, or nil.
func (pg Postgres) Sendable(names config.Outbox) error {
	fs := pg.Check(names)
	if err := cmp.Or(fs.About("server").Fault(), fs.Unpublished(), fs.About("schema").Fault()); err != nil {
		return err
	}
	for _, f := range fs {
		if f.Code == codeReplay {
			return fault.NewOperator(f.Code, f.Message, f.Fix, nil)
		}
	}
	return nil
}

// SlotFault returns why the slot does not deliver, or nil.
func SlotFault(pg Postgres, names config.Outbox) error { return pg.Check(names).About("slot").Fault() }

// ForeignSlot returns why the slot cannot be the outbox's, or nil.
func ForeignSlot(s *SlotInfo, database string) error {
	if s.Plugin != nil && *s.Plugin == plugin && !s.Temporary && s.Database != nil && *s.Database == database {
		return nil
	}
	return fault.NewOperator("slot-foreign",
		fmt.Sprintf("slot %s is used for something else: all databases of a server share the names of slots", s.Name),
		"outbox-cdc setup --slot NAME", nil)
}

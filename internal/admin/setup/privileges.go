package setup

import (
	"context"
	"fmt"

	"github.com/jackc/pgerrcode"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
)

// checkPrivileges reports everything that would make the plan fail halfway. A dry run is exempt, because
// another role applies its script.
func (p *Planner) checkPrivileges(ctx context.Context, inst *catalog.Installation) (fs rules.Findings, err error) {
	if p.opts.DryRun {
		return nil, nil
	}

	may, err := catalog.ReadCreationPrivileges(ctx, p.conn, p.opts.Outbox)
	if err != nil {
		return nil, err
	}

	role := pg.ReadableIdentifier(inst.Server.Role)
	database := pg.ReadableIdentifier(inst.Server.Database)

	deny := func(statement, purpose string) {
		fs.Fail(fault.CodeServerPrivileges, ownerHint(inst, may, statement), "role %s may not %s", role, purpose)
	}

	// Only their owner changes the state tables, so any grant would be in vain.
	changesState := len(inst.Schema.Pending()) > 0 || (p.opts.Lifecycle == definition.Proposed && !may.Define)
	if changesState && may.StateOwner != "" {
		owner := pg.ReadableIdentifier(may.StateOwner)

		fs.Fail(fault.CodeSchemaOwner, "run setup as role "+owner+", or give the outbox a --state-schema of its own",
			"role %s may not change the tables in schema %s, which belong to %s", role, p.opts.StateSchema, owner)

		return fs, nil
	}

	// The CREATE privilege on the database is needed for a publication, and for a schema that does
	// not exist, whose mayCreate is nil. Whoever creates a schema owns it, and needs no further
	// grant.
	needsDatabase := inst.Publication == nil

	for _, schema := range []struct {
		name      string
		isNeeded  bool
		mayCreate *bool
	}{
		{p.opts.Table.Schema, inst.Table == nil, may.InTableSchema},
		{p.opts.StateSchema, len(inst.Schema.Pending()) > 0, may.InStateSchema},
	} {
		switch name := pg.ReadableIdentifier(schema.name); {
		case !schema.isNeeded:
		case schema.mayCreate == nil:
			needsDatabase = true
		case !*schema.mayCreate:
			deny(fmt.Sprintf("GRANT USAGE, CREATE ON SCHEMA %s TO %s", name, role), "create tables in schema "+name)
		}
	}

	if needsDatabase && !may.InDatabase {
		deny(fmt.Sprintf("GRANT CREATE ON DATABASE %s TO %s", database, role), "create a publication or a schema")
	}

	// The first setup of a table decides about its rows.
	if inst.Table != nil && p.opts.Lifecycle == definition.Proposed {
		if !inst.Table.IsSchemaUsable {
			deny(fmt.Sprintf("GRANT USAGE ON SCHEMA %s TO %s", pg.ReadableIdentifier(p.opts.Table.Schema), role), "use the schema of the table")
		}
		if !inst.Table.Allows([]string{"SELECT"}) {
			deny(fmt.Sprintf("GRANT SELECT ON %s TO %s", catalog.SQLName(p.opts.Table), role), "read table "+p.opts.Table.String())
		}
	}

	if p.opts.Lifecycle == definition.Proposed {
		fs.Append(rules.TemporaryTables(inst.Server)...)
	}

	if inst.Publication == nil && !may.OwnsTable {
		deny(publicationSQL(p.opts.Outbox), "publish a table that it does not own")
	}

	slotFindings, err := p.checkSlotCreation(ctx, inst)

	return append(fs, slotFindings...), err
}

// ownerHint returns the fix for a step of setup that the statement would permit. Only the table's owner is
// told to ask for that. Any other role may be the forwarder's or the application's, which must not gain privileges.
func ownerHint(inst *catalog.Installation, may catalog.CreationPrivileges, statement string) string {
	if inst.Table != nil && may.OwnsTable {
		return statement + "; -- as the PostgreSQL administrator"
	}

	hint := "run setup as the owner of the database and its tables, or as the PostgreSQL administrator"
	if inst.Server.CanReplicate {
		hint += ", with --grant " + definition.QuoteShell(inst.Server.Role)
	}

	return hint
}

// checkSlotCreation reports what would keep the plan from creating a slot, if it has to.
func (p *Planner) checkSlotCreation(ctx context.Context, inst *catalog.Installation) (rules.Findings, error) {
	isLeftToForwarder := p.opts.NoReplacement && p.opts.Lifecycle != definition.Proposed
	if createsSlot := inst.Slot == nil && !p.opts.NoSlot && !isLeftToForwarder; !createsSlot {
		return nil, nil
	}

	limits, err := catalog.ReadReplicationLimits(ctx, p.conn)
	if err != nil {
		return nil, err
	}

	return append(rules.ReplicationRole(inst.Server), rules.FreeSlots(inst, limits)...), nil
}

// explainDenial gives a hint to the error of a DDL statement that the role may not run. The
// forwarder's least-privilege role is not meant to.
func explainDenial(err error) error {
	if pg.SQLState(err) != pgerrcode.InsufficientPrivilege {
		return err
	}

	const hint = "repeat the command as the owner of the outbox table and of the state schema: change the user in --database-url"

	return fault.NewOperator(fault.CodePostgres, "", hint, err)
}

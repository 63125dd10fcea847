package rules

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
)

// checkArchive reports what keeps rows from being archived. None of that affects delivery.
func (fs *Findings) checkArchive(inst *catalog.Installation) {
	outbox := inst.Outbox

	switch {
	case inst.Archive == nil:
		return

	case !inst.Archive.Exists:
		fs.Append(Finding{
			Level:         LevelWarn,
			Code:          fault.CodeTableArchive,
			Message:       fmt.Sprintf("archive %s does not exist, so no rows are deleted", outbox.Archive),
			Fix:           outbox.Command("setup --no-slot --no-stream") + " # as the owner of the outbox table",
			Blocks:        Prune,
			IsMissingPart: true,
		})

		return

	case !inst.Archive.IsWritable:
		grant := AsOwner("GRANT USAGE ON SCHEMA %s TO %s; GRANT INSERT ON %s TO %[2]s",
			pg.ReadableIdentifier(outbox.Archive.Schema), pg.ReadableIdentifier(inst.Server.Role), catalog.SQLName(outbox.Archive))

		fs.Deny(Prune, fault.CodeTableArchive, ForForwarder(inst, grant), "role %s may not insert into archive %s", inst.Server.Role, outbox.Archive)
	}

	fs.checkArchiveColumns(inst)
}

func (fs *Findings) checkArchiveColumns(inst *catalog.Installation) {
	var missing, missingOfEvent, clauses []string

	for _, column := range inst.Archive.Columns {
		if !column.IsMissing {
			continue
		}

		missing = append(missing, column.Name)
		clauses = append(clauses, fmt.Sprintf("ADD COLUMN IF NOT EXISTS %s %s", pg.ReadableIdentifier(column.Name), column.Type))

		if slices.Contains(inst.Outbox.MappedColumns(), column.Name) {
			missingOfEvent = append(missingOfEvent, column.Name)
		}
	}

	archive := inst.Outbox.Archive
	fix := AsOwner("ALTER TABLE %s %s", catalog.SQLName(archive), strings.Join(clauses, ", "))

	switch {
	case len(missingOfEvent) > 0:
		fs.Block(Prune, fault.CodeTableArchive, fix,
			"archive %s has no column %s, which is part of each event, so no rows are deleted", archive, strings.Join(missingOfEvent, ", "))
	case len(missing) > 0:
		fs.Warn(fault.CodeTableArchive, fix,
			"archive %s has no column %s, so rows are deleted without archiving those values", archive, strings.Join(missing, ", "))
	}
}

// NewArchive returns an error if the archive that a setup is about to store is probably a mistake.
func NewArchive(ctx context.Context, conn *pg.Conn, inst *catalog.Installation) error {
	if inst.Archive == nil {
		return nil
	}

	if err := ArchiveIsUnpublished(ctx, conn, inst.Outbox); err != nil {
		return err
	}

	// A table that cannot hold the events may not be meant as their archive at all.
	if inst.Archive.Exists {
		var fs Findings
		fs.checkArchiveColumns(inst)

		return fs.For(Prune).Fault()
	}

	name := inst.Outbox.Archive

	variant, err := catalog.FindCaseVariant(ctx, conn, name)
	if err != nil || variant == nil || !strings.EqualFold(variant.Schema, name.Schema) {
		return err
	}

	message := fmt.Sprintf("archive %s does not exist, but differs from %s only in case", name, catalog.SQLName(*variant))

	return fault.NewUsage(message, "repeat the command with --archive-to "+definition.QuoteShell(catalog.SQLName(*variant)))
}

// ArchiveIsUnpublished refuses an archive that an outbox publishes, where each archived row would become an event again.
func ArchiveIsUnpublished(ctx context.Context, conn *pg.Conn, outbox definition.Outbox) error {
	publisher, err := findPublisher(ctx, conn, outbox, outbox.Archive)
	if err != nil || publisher == "" {
		return err
	}

	message := fmt.Sprintf("%s publishes the rows of archive %s, so each archived row would become an event again", publisher, outbox.Archive)

	return fault.NewUsage(message, outbox.ChangeCommand().String()+" --archive-to TABLE # a table that belongs to no outbox")
}

// findPublisher describes an outbox that publishes rows of a table. It returns "" if there is none.
func findPublisher(ctx context.Context, conn *pg.Conn, own definition.Outbox, table decode.TableName) (string, error) {
	relatives, err := catalog.ReadRelatives(ctx, conn, table)
	if err != nil {
		return "", err
	}
	if table == own.Table || slices.Contains(relatives, own.Table) {
		return "outbox " + own.Slot, nil
	}

	others, err := catalog.ReadOtherOutboxesOf(ctx, conn, table, own)
	if err != nil {
		return "", err
	}
	if len(others) > 0 {
		return "outbox " + others[0].Slot, nil
	}

	// Of an outbox whose state schema this role cannot read, only the publication that setup has created is visible.
	names, err := catalog.ListPublicationsOf(ctx, conn, relatives)
	if err != nil {
		return "", err
	}

	for _, name := range names {
		publication, err := catalog.ReadPublication(ctx, conn, name)
		if err != nil {
			return "", err
		}

		if isOutbox := publication != nil && publication.IsOurs && len(publication.Tables) == 1; isOutbox {
			return "the outbox of publication " + name, nil
		}
	}

	return "", nil
}

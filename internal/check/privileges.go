package check

import (
	"context"
	"fmt"
	"strings"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/config"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
)

func (fs *Findings) checkDeadLetterTable(inst *catalog.Installation) {
	grant := catalog.RequiredGrants(inst.Outbox).DeadLetters

	switch {
	case inst.DeadLetters == nil:
		fs.fail(fault.CodeDeadLetterTable, hintMigrate,
			"table %s does not exist: events that can never be published cannot be stored", grant.Table)

	case !inst.DeadLetters.Allows(grant.Privileges):
		fs.fail(fault.CodeDeadLetterPrivileges, grant.SQL(inst.Server.Role),
			"role %s is missing privileges on table %s", inst.Server.Role, grant.Table)
	}
}

func (fs *Findings) checkReceiptPrivileges(inst *catalog.Installation) {
	for _, grant := range inst.MissingReceiptGrants {
		fs.fail(fault.CodeReceiptPrivileges, grant.SQL(inst.Server.Role),
			"role %s is missing privileges on table %s", inst.Server.Role, grant.Table)
	}
}

// checkRecoveryPrivileges warns about missing privileges that would go unnoticed until an incident.
func (fs *Findings) checkRecoveryPrivileges(role string, table *catalog.Table, grant catalog.Grant) {
	if table != nil && !table.Allows(grant.Privileges) {
		fs.warn(fault.CodeTablePrivileges, grant.SQL(role),
			"role %s is missing privileges on %s that recover, replay, verify and prune need", role, grant.Table)
	}
}

// listWriters names the roles that can publish events by inserting into a table.
func (fs *Findings) listWriters(ctx context.Context, conn *pgx.Conn, outbox decode.TableName) error {
	for _, table := range []decode.TableName{outbox, outbox.Replay()} {
		writers, err := catalog.ReadWriters(ctx, conn, table, outbox)
		if err != nil {
			return err
		}

		var grantees []string
		for _, writer := range writers {
			grantees = append(grantees, writer.Grantee)
		}

		if len(grantees) > 0 {
			fs.add(LevelOK, fault.CodeTableWriters, "", "INSERT on %s is granted to: %s", table, strings.Join(grantees, ", "))
		}
	}

	return nil
}

// checkExposure warns if one of the forwarder's tables is more open than the outbox. A row in the
// replay table is published like any other, and a forged receipt lets prune delete an undelivered row.
func (fs *Findings) checkExposure(ctx context.Context, conn *pgx.Conn, outbox config.Outbox) error {
	for _, grant := range catalog.RequiredGrants(outbox).Internal() {
		writers, err := catalog.ReadWriters(ctx, conn, grant.Table, outbox.Table)
		if err != nil {
			return err
		}

		for _, writer := range writers {
			isTrusted := writer.IsOwner || writer.IsForwarder || writer.IsProducer
			if isTrusted {
				continue
			}

			fix := fmt.Sprintf("REVOKE ALL ON %s FROM %s", catalog.SQLName(grant.Table), writer.Grantee)
			fs.warn(fault.CodeTableExposed, fix,
				"%s may insert into %s, which bypasses the restrictions on %s", writer.Grantee, grant.Table, outbox.Table)
		}
	}

	return nil
}

package preflight

import (
	"github.com/outbox-cdc/outbox-cdc/internal/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
)

func (fs *Findings) checkDeadLetterTable(inst *catalog.Installation) {
	grant := catalog.RequiredGrants(inst.Outbox).DeadLetters

	if inst.DeadLetters != nil && !inst.DeadLetters.Allows(grant.Privileges) {
		fs.Block(Forwarding, fault.CodeDeadLetterPrivileges, AsOwner("%s", grant.SQL(inst.Server.Role)),
			"role %s is missing privileges on table %s", inst.Server.Role, grant.Table)
	}
}

// checkReceiptPrivileges does not block a running leader, which publishes for a while without receipts.
func (fs *Findings) checkReceiptPrivileges(inst *catalog.Installation) {
	for _, grant := range inst.MissingReceiptGrants {
		fs.Block(Start|Setup, fault.CodeReceiptPrivileges, AsOwner("%s", grant.SQL(inst.Server.Role)),
			"role %s is missing privileges on table %s", inst.Server.Role, grant.Table)
	}
}

package rules

import (
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
)

// ForForwarder chooses the hint for a role that is missing a privilege which forwarders need. If the
// role may use replication, it is taken to be the forwarder's, and the hint is fix, the statement that
// grants the privilege. Any other role may be an application's, which must not become able to forge
// delivery records or delete events. The hint is then to use the forwarder's role instead.
func ForForwarder(inst *catalog.Installation, fix string) string {
	if inst.Server.CanReplicate {
		return fix
	}

	return "repeat the command as the forwarder's role; " + inst.Outbox.Command("setup --dry-run") + " prints the statements that create one"
}

// checkDeadLetterTable reports a role that cannot store the events that fail to be published.
func (fs *Findings) checkDeadLetterTable(inst *catalog.Installation) {
	grant := catalog.RequiredGrants(inst.Outbox).DeadLetters

	if inst.DeadLetters != nil && !inst.DeadLetters.Allows(grant.Privileges) {
		fs.Deny(Forwarding, fault.CodeDeadLetterPrivileges, ForForwarder(inst, AsOwner("%s", grant.SQL(inst.Server.Role))),
			"role %s is missing privileges on table %s", inst.Server.Role, grant.Table)
	}
}

// checkReceiptPrivileges reports a role that cannot write receipts, the records of what has been
// delivered. That does not block a running leader, which publishes for a while without them.
func (fs *Findings) checkReceiptPrivileges(inst *catalog.Installation) {
	for _, grant := range inst.MissingReceiptGrants {
		fs.Deny(Start|Setup, fault.CodeReceiptPrivileges, ForForwarder(inst, AsOwner("%s", grant.SQL(inst.Server.Role))),
			"role %s is missing privileges on table %s", inst.Server.Role, grant.Table)
	}
}

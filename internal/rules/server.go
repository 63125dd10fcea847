package rules

import (
	"fmt"
	"strings"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/store/slot"
)

// checkServer reports the settings that prevent logical decoding, or make commits wait for it.
func (fs *Findings) checkServer(server catalog.Server) {
	if server.WALLevel != "logical" {
		fs.Fail(fault.CodeServerWALLevel, SettingHint(server, "wal_level", "'logical'"),
			"wal_level is %s, not logical; changing it requires a restart of PostgreSQL", server.WALLevel)
	}

	// A wildcard matches every replication connection. A forwarder releases no commit, but the server ignores a
	// standby server's reply that arrives in the moment in which a forwarder confirms.
	if strings.Contains(server.SyncStandbyNames, "*") {
		fs.Warn(fault.CodeServerSynchronousStandby, "replace * in synchronous_standby_names with the names of the standby servers",
			"synchronous_standby_names is '%s', which also matches logical replication clients: "+
				"a forwarder can delay a commit briefly, and any other client can stand in for a standby server", server.SyncStandbyNames)
	}
}

// ReplicationRole reports a role that may not use a replication slot.
func ReplicationRole(server catalog.Server) Findings {
	var fs Findings

	if !server.CanReplicate {
		fs.Deny(Everything, fault.CodeServerRole, ReplicationHint(server), "role %s is not permitted to read a replication slot", server.Role)
	}

	return fs
}

// FreeSlots reports if a slot cannot be created, or only after the outbox's own has been dropped.
func FreeSlots(inst *catalog.Installation, limits catalog.ReplicationLimits) Findings {
	if limits.FreeSlots >= slot.NeededToCreate {
		return nil
	}

	// Replacing the outbox's slot frees that one first. If that makes enough room, this is a warning.
	blocks := Setup | Repair
	if inst.Slot != nil && limits.FreeSlots+1 >= slot.NeededToCreate {
		blocks = 0
	}

	var fs Findings
	fs.Block(blocks, fault.CodeServerSlots, RaiseSlotsHint(inst.Server),
		"%d of %d replication slots are free: creating or replacing one needs two free slots, and status needs one",
		limits.FreeSlots, inst.Server.MaxSlots)

	return fs
}

// TemporaryTables reports a role that cannot compare the table with the ledger.
func TemporaryTables(server catalog.Server) Findings {
	if server.CanCreateTemporary {
		return nil
	}

	fix := AsOwner("GRANT TEMPORARY ON DATABASE %s TO %s", pg.ReadableIdentifier(server.Database), pg.ReadableIdentifier(server.Role))

	var fs Findings
	fs.Deny(Setup|Repair, fault.CodeServerTemporary, fix,
		"role %s may not create the temporary tables that setup, recover, verify and the audit need", server.Role)

	return fs
}

// The following code words the fixes that depend on the kind of server. ALTER SYSTEM needs a superuser, so
// a customer of Amazon RDS, for example, has to be sent to the parameter group instead.

// providerTerms describes how a provider's customers do what a superuser would.
type providerTerms struct {
	// admin is the role, or kind of role, that can permit replication.
	admin string

	// settings is the place where settings are changed.
	settings string

	// enableLogical replaces the advice to set wal_level, if the provider has a switch of its own.
	enableLogical string
}

var providers = map[catalog.Provider]providerTerms{
	catalog.ProviderRDS: {
		admin:         "the master user",
		settings:      "in the parameter group",
		enableLogical: "set rds.logical_replication to 1 in the parameter group, and reboot the instance",
	},
	catalog.ProviderCloudSQL: {
		admin:         "a member of cloudsqlsuperuser",
		settings:      "in the instance's database flags",
		enableLogical: "set the database flag cloudsql.logical_decoding to on, and restart the instance",
	},
	catalog.ProviderAzure: {
		admin:    "the server's administrator",
		settings: "in the server parameters",
	},
	catalog.ProviderSupabase: {
		admin:    "role postgres",
		settings: "with the Supabase CLI (postgres-config update)",
	},
	catalog.ProviderNeon: {
		admin:         "a member of neon_superuser",
		settings:      "through Neon's support",
		enableLogical: "enable logical replication in the settings of the Neon project",
	},
}

// SettingHint returns how to change a setting of the server. The value is written as in SQL.
func SettingHint(server catalog.Server, name, value string) string {
	terms, isManaged := providers[server.Provider]

	switch {
	case !isManaged:
		return fmt.Sprintf("ALTER SYSTEM SET %s = %s; -- as a superuser, then %s PostgreSQL", name, value, activation(name))
	case name == "wal_level" && terms.enableLogical != "":
		return terms.enableLogical
	default:
		return fmt.Sprintf("set %s to %s %s", name, value, terms.settings)
	}
}

// activation returns what makes a change of the setting take effect.
func activation(setting string) string {
	switch setting {
	case "wal_level", "max_replication_slots", "max_wal_senders":
		return "restart"
	default:
		return "reload"
	}
}

// RaiseSlotsHint returns how to make room for more replication slots.
func RaiseSlotsHint(server catalog.Server) string {
	return SettingHint(server, "max_replication_slots", fmt.Sprint(server.MaxSlots+replicationHeadroom))
}

// RaiseSendersHint returns how to make room for more WAL senders.
func RaiseSendersHint(server catalog.Server) string {
	return SettingHint(server, "max_wal_senders", fmt.Sprint(server.MaxSenders+replicationHeadroom))
}

// replicationHeadroom is by how much a hint raises a limit. Suggesting a fixed value, such as 20,
// would lower the limit of a server that has 50.
const replicationHeadroom = 10

// ReplicationHint returns the fix for a role that may not use replication slots. That privilege
// reveals every change in the cluster, and the current role may be an application's. So the hint
// grants it only to [catalog.ForwarderRole], and tells any other role to run the forwarder as that one.
func ReplicationHint(server catalog.Server) string {
	admin := "a superuser"
	if terms, isManaged := providers[server.Provider]; isManaged {
		admin = terms.admin
	}

	const useIt = "run the forwarder as role " + catalog.ForwarderRole + ", and give this role's setup --no-slot"

	permit := "ALTER ROLE " + catalog.ForwarderRole + " REPLICATION"
	create := "CREATE ROLE " + catalog.ForwarderRole + " LOGIN REPLICATION IN ROLE "

	if server.Provider == catalog.ProviderRDS {
		permit = "GRANT rds_replication TO " + catalog.ForwarderRole
		create = "CREATE ROLE " + catalog.ForwarderRole + " LOGIN IN ROLE rds_replication, "
	}

	switch {
	case server.Role == catalog.ForwarderRole:
		return fmt.Sprintf("%s; -- as %s", permit, admin)
	case server.HasForwarderRole:
		return useIt
	default:
		return fmt.Sprintf("%s%s; -- as %s, with a password; then %s", create, pg.ReadableIdentifier(server.Role), admin, useIt)
	}
}

package rules

import (
	"fmt"

	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
)

// SettingHint tells the user how to change a setting of PostgreSQL. The value is written as in SQL.
// ALTER SYSTEM needs a superuser, which managed services do not offer, so a customer of Amazon RDS,
// for example, is sent to the parameter group instead.
func SettingHint(server catalog.Server, name, value string) string {
	terms, isManaged := providers[server.Provider]

	switch {
	case !isManaged:
		return fmt.Sprintf("ALTER SYSTEM SET %s = %s; -- as a superuser, then %s PostgreSQL", name, value, restartOrReload(name))
	case name == "wal_level" && terms.enableLogical != "":
		return terms.enableLogical
	default:
		return fmt.Sprintf("set %s to %s %s", name, value, terms.settings)
	}
}

// restartOrReload returns what makes a change of the setting take effect.
func restartOrReload(setting string) string {
	switch setting {
	case "wal_level", "max_replication_slots", "max_wal_senders":
		return "restart"
	default:
		return "reload"
	}
}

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

// replicationHeadroom is by how much a hint raises a limit. Suggesting a fixed value, such as 20,
// would lower the limit of a server that has 50.
const replicationHeadroom = 10

// RaiseSlotsHint returns how to make room for more replication slots.
func RaiseSlotsHint(server catalog.Server) string {
	return SettingHint(server, "max_replication_slots", fmt.Sprint(server.MaxSlots+replicationHeadroom))
}

// RaiseSendersHint returns how to make room for more WAL senders.
func RaiseSendersHint(server catalog.Server) string {
	return SettingHint(server, "max_wal_senders", fmt.Sprint(server.MaxSenders+replicationHeadroom))
}

// ReplicationHint returns the fix for a role that may not use replication slots. That privilege
// reveals every change in the cluster, and the current role may be an application's. So the hint
// grants it only to [catalog.ForwarderRole], and tells any other role to run the forwarder as that one.
func ReplicationHint(server catalog.Server) string {
	const useIt = "run the forwarder as role " + catalog.ForwarderRole + ", and give this role's setup --no-slot"

	create := "CREATE ROLE " + catalog.ForwarderRole + " LOGIN REPLICATION IN ROLE "
	if server.Provider == catalog.ProviderRDS {
		create = "CREATE ROLE " + catalog.ForwarderRole + " LOGIN IN ROLE rds_replication, "
	}

	switch {
	case server.Role == catalog.ForwarderRole:
		return permitReplicationHint(server, server.Role)
	case server.HasForwarderRole:
		return useIt
	default:
		return fmt.Sprintf("%s%s; -- as %s, with a password; then %s", create, pg.ReadableIdentifier(server.Role), replicationAdmin(server), useIt)
	}
}

// permitReplicationHint returns the statement that lets an existing role use replication.
func permitReplicationHint(server catalog.Server, role string) string {
	statement := "ALTER ROLE %s REPLICATION; -- as %s"
	if server.Provider == catalog.ProviderRDS {
		statement = "GRANT rds_replication TO %s; -- as %s"
	}

	return fmt.Sprintf(statement, pg.ReadableIdentifier(role), replicationAdmin(server))
}

// replicationAdmin says who can permit replication.
func replicationAdmin(server catalog.Server) string {
	if terms, isManaged := providers[server.Provider]; isManaged {
		return terms.admin
	}

	return "a superuser"
}

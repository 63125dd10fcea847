package catalog

import (
	"fmt"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// This file words the fixes that depend on the kind of server. ALTER SYSTEM needs a superuser, so
// a customer of Amazon RDS, for example, has to be sent to the parameter group instead.

// Provider is a managed PostgreSQL service, whose customers have no superuser. It is empty for any
// other server.
type Provider string

// The providers that serverSQL recognizes by their administrative roles.
const (
	ProviderRDS      Provider = "rds"
	ProviderCloudSQL Provider = "cloudsql"
	ProviderAzure    Provider = "azure"
	ProviderSupabase Provider = "supabase"
	ProviderNeon     Provider = "neon"
)

// providerTerms describes how a provider's customers do what a superuser would.
type providerTerms struct {
	// admin is the role, or kind of role, that can permit replication.
	admin string

	// settings is the place where settings are changed.
	settings string

	// enableLogical replaces the advice to set wal_level, if the provider has a switch of its own.
	enableLogical string
}

var providers = map[Provider]providerTerms{
	ProviderRDS: {
		admin:         "the master user",
		settings:      "in the parameter group",
		enableLogical: "set rds.logical_replication to 1 in the parameter group, and reboot the instance",
	},
	ProviderCloudSQL: {
		admin:         "a member of cloudsqlsuperuser",
		settings:      "in the instance's database flags",
		enableLogical: "set the database flag cloudsql.logical_decoding to on, and restart the instance",
	},
	ProviderAzure: {
		admin:    "the server's administrator",
		settings: "in the server parameters",
	},
	ProviderSupabase: {
		admin:    "role postgres",
		settings: "with the Supabase CLI (postgres-config update)",
	},
	ProviderNeon: {
		admin:         "a member of neon_superuser",
		settings:      "through Neon's support",
		enableLogical: "enable logical replication in the settings of the Neon project",
	},
}

// SettingHint returns how to change a setting of this server. The value is written as in SQL.
func (s Server) SettingHint(name, value string) string {
	terms, isManaged := providers[s.Provider]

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
func (s Server) RaiseSlotsHint() string {
	return s.SettingHint("max_replication_slots", fmt.Sprint(s.MaxSlots+replicationHeadroom))
}

// RaiseSendersHint returns how to make room for more WAL senders.
func (s Server) RaiseSendersHint() string {
	return s.SettingHint("max_wal_senders", fmt.Sprint(s.MaxSenders+replicationHeadroom))
}

// replicationHeadroom is by how much a hint raises a limit. Suggesting a fixed value, such as 20,
// would lower the limit of a server that has 50.
const replicationHeadroom = 10

// ForwarderRole is the name that is suggested for the forwarder's own role.
const ForwarderRole = "outbox_cdc"

// ReplicationHint returns the fix for a role that may not use replication slots. That privilege
// reveals every change in the cluster, and the current role may be an application's. So the hint
// grants it only to [ForwarderRole], and tells any other role to run the forwarder as that one.
func (s Server) ReplicationHint() string {
	admin := "a superuser"
	if terms, isManaged := providers[s.Provider]; isManaged {
		admin = terms.admin
	}

	const useIt = "run the forwarder as role " + ForwarderRole + ", and give this role's setup --no-slot"

	permit := "ALTER ROLE " + ForwarderRole + " REPLICATION"
	create := "CREATE ROLE " + ForwarderRole + " LOGIN REPLICATION IN ROLE "

	if s.Provider == ProviderRDS {
		permit = "GRANT rds_replication TO " + ForwarderRole
		create = "CREATE ROLE " + ForwarderRole + " LOGIN IN ROLE rds_replication, "
	}

	switch {
	case s.Role == ForwarderRole:
		return fmt.Sprintf("%s; -- as %s", permit, admin)
	case s.HasForwarderRole:
		return useIt
	default:
		return fmt.Sprintf("%s%s; -- as %s, with a password; then %s", create, pg.ReadableIdentifier(s.Role), admin, useIt)
	}
}

// SQLName returns a qualified table name for a statement that is suggested to an operator.
func SQLName(table decode.TableName) string {
	return pg.ReadableIdentifier(table.Schema, table.Name)
}

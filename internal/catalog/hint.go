package catalog

import (
	"fmt"

	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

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

// replicationHeadroom is by how much a hint raises a limit. A fixed value could lower it.
const replicationHeadroom = 10

// ReplicationHint returns the statement that lets the current role use replication slots.
func (s Server) ReplicationHint() string {
	admin := "a superuser"
	if terms, isManaged := providers[s.Provider]; isManaged {
		admin = terms.admin
	}

	template := "ALTER ROLE %s REPLICATION; -- as %s"
	if s.Provider == ProviderRDS {
		template = "GRANT rds_replication TO %s; -- as %s"
	}

	return fmt.Sprintf(template, pg.ReadableIdentifier(s.Role), admin)
}

package preflight

import (
	"strings"

	"github.com/outbox-cdc/outbox-cdc/internal/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
)

func (fs *Findings) checkServer(server catalog.Server) {
	if server.WALLevel != "logical" {
		fs.Fail(fault.CodeServerWALLevel, server.SettingHint("wal_level", "'logical'"),
			"wal_level is %s, not logical; changing it requires a restart of PostgreSQL", server.WALLevel)
	}

	// A wildcard matches the forwarder's replication connection too.
	if strings.Contains(server.SyncStandbyNames, "*") {
		fs.Warn(fault.CodeServerSynchronousStandby, "replace * in synchronous_standby_names with the names of the standby servers",
			"synchronous_standby_names is '%s': commits may wait for the forwarder", server.SyncStandbyNames)
	}
}

// ReplicationRole reports a role that may not use a replication slot.
func ReplicationRole(server catalog.Server, limits catalog.ReplicationLimits) Findings {
	var fs Findings

	if !limits.CanReplicate {
		fs.Fail(fault.CodeServerRole, server.ReplicationHint(), "role %s is not permitted to read a replication slot", server.Role)
	}

	return fs
}

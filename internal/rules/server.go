package rules

import (
	"strings"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/store/slot"
)

// WALLevel reports a wal_level that does not permit logical decoding. Apply it before calling a function that reads the
// WAL, because Amazon Aurora refuses those functions in that case, with an error that does not name the fix.
func WALLevel(server catalog.Server) Findings {
	required := "logical"

	// From version 19, the server raises the effective level automatically while a logical slot exists.
	if server.MajorVersion >= 19 {
		required = "replica"
	}

	var fs Findings

	if server.WALLevel != required && server.WALLevel != "logical" {
		fs.Fail(fault.CodeServerWALLevel, SettingHint(server, "wal_level", pg.QuoteLiteral(required)),
			"wal_level is %s, not %s; changing it requires a restart of PostgreSQL", server.WALLevel, required)
	}

	return fs
}

// checkServer reports the settings that prevent logical decoding, or make commits wait for it.
func (fs *Findings) checkServer(server catalog.Server) {
	fs.Append(WALLevel(server)...)

	// A wildcard matches every replication connection, including a forwarder's. The forwarder never confirms a
	// commit ahead of the standby servers. But while it is confirming, PostgreSQL ignores the reply of a real
	// standby server, so a commit may have to wait for the next reply.
	if strings.Contains(server.SyncStandbyNames, "*") {
		fs.Warn(fault.CodeServerSynchronousStandby, "replace * in synchronous_standby_names with the names of the standby servers",
			"synchronous_standby_names is '%s', which also matches logical replication clients: "+
				"a forwarder can briefly delay commits, and other clients can count as standby servers", server.SyncStandbyNames)
	}
}

// FreeSlots reports if a slot cannot be created, or only after the outbox's own has been dropped.
func FreeSlots(inst *catalog.Installation, limits catalog.ReplicationLimits) Findings {
	if limits.FreeSlots >= slot.NeededToCreate {
		return nil
	}

	// Replacing the outbox's slot frees that one first. If that makes enough room, this is a warning.
	blocks := Setup | Repair
	if inst.Slot != nil && limits.FreeSlots+1 >= slot.NeededToCreate {
		blocks = noOperations
	}

	var fs Findings
	fs.Block(blocks, fault.CodeServerSlots, RaiseSlotsHint(inst.Server),
		"%d of %d replication slots are free: creating or replacing one needs two free slots, and status needs one",
		limits.FreeSlots, inst.Server.MaxSlots)

	return fs
}

// SlotWALLimit warns if a slot may retain any amount of WAL.
func SlotWALLimit(server catalog.Server, limits catalog.ReplicationLimits) Findings {
	var fs Findings

	if !limits.LimitsSlotWAL {
		fs.Warn(fault.CodeServerWALLimit, SettingHint(server, "max_slot_wal_keep_size", "'50GB'"),
			"max_slot_wal_keep_size is not set: a long outage of NATS or the forwarder fills PostgreSQL's disk")
	}

	return fs
}

package check

import (
	"context"
	"strings"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

const (
	maxClockSkew = time.Minute

	// minFreeSlots is the number of additional slots that recover uses.
	minFreeSlots = 2

	// minFreeSenders lets a forwarder connect before its previous WAL sender has exited.
	minFreeSenders = 2
)

func (fs *Findings) checkServer(server catalog.Server) {
	if server.WALLevel != "logical" {
		fs.fail(fault.CodeServerWALLevel, server.SettingHint("wal_level", "'logical'"),
			"wal_level is %s, not logical; changing it requires a restart of PostgreSQL", server.WALLevel)
	}

	// A wildcard matches the forwarder's replication connection too.
	if strings.Contains(server.SyncStandbyNames, "*") {
		fs.warn(fault.CodeServerSynchronousStandby, "replace * in synchronous_standby_names with the names of the standby servers",
			"synchronous_standby_names is '%s': commits may wait for the forwarder", server.SyncStandbyNames)
	}
}

// checkReplicationLimits reports settings that can stop delivery later.
func (fs *Findings) checkReplicationLimits(ctx context.Context, conn *pg.Conn, inst *catalog.Installation) error {
	server := inst.Server

	limits, err := catalog.ReadReplicationLimits(ctx, conn)
	if err != nil {
		return err
	}

	if limits.FreeSlots < minFreeSlots {
		// Recover drops the outbox's own slot before it creates the others.
		available := limits.FreeSlots
		if inst.Slot != nil {
			available++
		}

		level := LevelWarn
		if available < minFreeSlots {
			level = LevelFail
		}

		fs.add(level, fault.CodeServerSlots, server.RaiseSlotsHint(),
			"%d replication slots are free: recover needs %d, and status needs 1", limits.FreeSlots, minFreeSlots)
	}

	if limits.FreeSenders < minFreeSenders {
		fs.warn(fault.CodeServerSenders, server.RaiseSendersHint(),
			"%d WAL senders are free: a restarted forwarder may have to wait", limits.FreeSenders)
	}

	if !limits.LimitsSlotWAL {
		fs.warn(fault.CodeServerWALLimit, server.SettingHint("max_slot_wal_keep_size", "'50GB'"),
			"max_slot_wal_keep_size is not set: a long outage of NATS or the forwarder fills PostgreSQL's disk")
	}

	if limits.IdleSlotTimeout != "" {
		fs.warn(fault.CodeServerIdleTimeout, server.SettingHint("idle_replication_slot_timeout", "0"),
			"idle_replication_slot_timeout is %s: the slot is lost if no forwarder runs for that long",
			limits.IdleSlotTimeout)
	}

	if !limits.CanReplicate {
		fs.fail(fault.CodeServerRole, server.ReplicationHint(),
			"role %s is not permitted to read a replication slot", server.Role)
	}

	return nil
}

// checkClock compares a server's clock with ours, given how far ahead it is.
func (fs *Findings) checkClock(code fault.Code, server string, skew time.Duration) {
	if skew.Abs() > maxClockSkew {
		fs.warn(code, "timedatectl set-ntp true",
			"the clock of %s differs from the local clock by %s", server, skew.Round(time.Second))
	}
}

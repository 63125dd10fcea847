package check

import (
	"context"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
)

const (
	maxClockSkew = time.Minute

	// minFreeSenders lets a forwarder connect before its previous WAL sender has exited.
	minFreeSenders = 2
)

// checkReplicationLimits reports settings that can stop delivery later.
func (fs *report) checkReplicationLimits(ctx context.Context, conn *pg.Conn, inst *catalog.Installation) error {
	server := inst.Server

	limits, err := catalog.ReadReplicationLimits(ctx, conn)
	if err != nil {
		return err
	}

	fs.Append(rules.FreeSlots(inst, limits)...)

	if limits.FreeSenders < minFreeSenders {
		fs.Warn(fault.CodeServerSenders, rules.RaiseSendersHint(server),
			"%d WAL senders are free: a restarted forwarder may have to wait", limits.FreeSenders)
	}

	fs.Append(rules.SlotWALLimit(server, limits)...)

	if limits.IdleSlotTimeout != "" {
		fs.Warn(fault.CodeServerIdleTimeout, rules.SettingHint(server, "idle_replication_slot_timeout", "0"),
			"idle_replication_slot_timeout is %s: the slot is lost if no forwarder runs for that long",
			limits.IdleSlotTimeout)
	}

	fs.Append(rules.ReplicationRole(server)...)

	return nil
}

// checkClock compares a server's clock with ours, given how far ahead it is.
func (fs *report) checkClock(code fault.Code, server string, skew time.Duration) {
	if skew.Abs() > maxClockSkew {
		fs.Warn(code, "timedatectl set-ntp true",
			"the clock of %s differs from the local clock by %s", server, skew.Round(time.Second))
	}
}

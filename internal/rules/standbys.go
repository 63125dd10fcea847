package rules

import (
	"context"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/slot"
)

// RestoreStandbyHint is the next step while events wait for a synchronous standby server.
const RestoreStandbyHint = "SELECT application_name, state, sync_state, flush_lsn FROM pg_stat_replication; " +
	"-- then the PostgreSQL administrator restores the standby server that is missing or behind"

// StandbysVisible reports a role that cannot tell which commits are replicated. Under synchronous
// replication, a forwarder publishes an event only once the standby servers have its commit, because a
// failover could otherwise undo a published event. It reads their progress from pg_stat_replication.
//
// Each forwarder can switch that off with --wait-for-standby=false, so the rules about standby servers
// are not part of [Installation].
func StandbysVisible(standbys slot.Standbys) Findings {
	var fs Findings

	if standbys.Names.IsSet() && !standbys.IsVisible {
		fix := "GRANT pg_read_all_stats TO " + pg.ReadableIdentifier(standbys.Role) + "; -- as the PostgreSQL administrator"

		fs.Deny(Start, fault.CodeStandbyPrivileges, fix,
			"synchronous_standby_names is '%s', and role %s needs pg_read_all_stats to see which commits the standby servers have; "+
				"--wait-for-standby=false avoids that, but a failover can then orphan events",
			standbys.Names, standbys.Role)
	}

	return fs
}

// NotAStandby applies to a forwarder with --wait-for-standby=false, and fails if
// synchronous_standby_names matches its application name. PostgreSQL would take the forwarder's
// confirmations for those of a standby server, and report commits as replicated that are not.
func NotAStandby(standbys slot.Standbys, applicationName string) Findings {
	var fs Findings

	if standbys.Names.Matches(applicationName) {
		fs.Block(Start, fault.CodeStandbyMatchesForwarder,
			"have the PostgreSQL administrator list only the standby servers in synchronous_standby_names, or start without --wait-for-standby=false",
			"synchronous_standby_names is '%s', which matches the forwarder: with --wait-for-standby=false, "+
				"it would acknowledge commits that no standby server has", standbys.Names)
	}

	return fs
}

// StandbysConnected reports that too few synchronous standby servers are connected, if the role can see that.
func StandbysConnected(standbys slot.Standbys) Findings {
	var fs Findings

	if required := standbys.Names.Required(); standbys.IsVisible && standbys.Connected < required {
		fs.Fail(fault.CodeStandbyMissing, RestoreStandbyHint,
			"too few standby servers are connected for synchronous_standby_names '%s': %d of %d, so commits wait",
			standbys.Names, standbys.Connected, required)
	}

	return fs
}

// explainMissingStandby adds to the error of an unusable slot that a synchronous standby server is missing, if so.
// The recover command would not help then, because a new slot has to wait for the commits that wait for that server.
func explainMissingStandby(ctx context.Context, conn *pg.Conn, slotErr error) error {
	standbys, err := slot.ReadStandbys(ctx, conn)
	if err != nil {
		return slotErr
	}

	missing := StandbysConnected(standbys).Fault()
	if missing == nil {
		return slotErr
	}

	return fault.NewOperator(fault.Classify(slotErr).Code, slotErr.Error()+", and "+missing.Error(), RestoreStandbyHint, nil)
}

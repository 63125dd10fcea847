package check

import (
	"errors"
	"slices"
	"strings"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/store/slot"
)

// synchronizedPair returns PostgreSQL 17 as its manual recommends it, after one failover at 0/100.
func synchronizedPair() topology {
	newSlot := func() *slot.Info {
		return &slot.Info{Name: "outbox", Database: new("app"), ConfirmedFlushLSN: new("0/200"), Failover: new(true)}
	}

	host := standby{address: "db2:5432", slot: newSlot()}
	host.slot.Synced = new(true)
	host.InRecovery = true
	host.SyncReplicationSlots = true
	host.HotStandbyFeedback = true
	host.PrimarySlotName = "db2"

	return topology{
		primary: catalog.FailoverState{
			Standbys:                 1,
			PhysicalSlots:            []string{"db2"},
			ActivePhysicalSlots:      []string{"db2"},
			SynchronizedStandbySlots: []string{"db2"},
		},
		slot:      newSlot(),
		timelines: decode.Timelines{Current: 2, Switches: []decode.TimelineSwitch{{Timeline: 1, EndLSN: 0x100}}},
		standbys:  []standby{host},
	}
}

func TestCheckSaysWhetherTheSlotSurvivesFailover(t *testing.T) {
	type change func(*topology)

	var (
		before17  change = func(t *topology) { t.slot.Failover = nil }
		sync      change = func(t *topology) { t.isSynchronous = true }
		patroni   change = func(t *topology) { t.primary.HasPatroni = true }
		unlisted  change = func(t *topology) { t.standbys = nil }
		noCopy    change = func(t *topology) { t.standbys[0].slot = nil }
		syncOff   change = func(t *topology) { t.standbys[0].SyncReplicationSlots = false }
		oldCopy   change = func(t *topology) { t.standbys[0].slot.ConfirmedFlushLSN = new("0/100") }
		oldSource change = func(t *topology) { t.slot.ConfirmedFlushLSN = new("0/100") }
	)

	tests := map[string]struct {
		changes []change
		want    []fault.Code
		fix     string // Of the first finding.
	}{
		"synchronized": {want: []fault.Code{fault.CodeFailoverOK}},
		"no standby": {
			changes: []change{unlisted, func(t *topology) { t.primary = catalog.FailoverState{} }},
			want:    []fault.Code{fault.CodeFailoverNoStandby},
		},
		"synchronization off": {
			changes: []change{noCopy, syncOff},
			want:    []fault.Code{fault.CodeFailoverLosesSlot},
			fix:     "sync_replication_slots = on; SELECT pg_reload_conf(); -- as a superuser on db2:5432",
		},
		"no feedback": {
			changes: []change{noCopy, func(t *topology) { t.standbys[0].HotStandbyFeedback = false }},
			want:    []fault.Code{fault.CodeFailoverLosesSlot},
			fix:     "hot_standby_feedback",
		},
		"temporary copy": {
			changes: []change{func(t *topology) { t.standbys[0].slot.Temporary = true }},
			want:    []fault.Code{fault.CodeFailoverLosesSlot},
		},
		"invalidated copy": {
			changes: []change{func(t *topology) { t.standbys[0].slot.WALStatus = new("lost") }},
			want:    []fault.Code{fault.CodeFailoverLosesSlot},
		},
		"former primary blocks synchronization": {
			changes: []change{func(t *topology) { t.standbys[0].slot.Synced = new(false) }},
			want:    []fault.Code{fault.CodeFailoverStaleSlot},
			fix:     "pg_drop_replication_slot('outbox'); -- on db2:5432",
		},
		"unreachable standby": {
			changes: []change{func(t *topology) { t.standbys[0].err = errors.New("refused") }},
			want:    []fault.Code{fault.CodeFailoverUnknown},
		},
		"unlisted standby": {
			changes: []change{unlisted},
			want:    []fault.Code{fault.CodeFailoverUnknown},
			fix:     "--database-url",
		},
		"slot does not wait": {
			changes: []change{func(t *topology) { t.primary.SynchronizedStandbySlots = nil }},
			want:    []fault.Code{fault.CodeFailoverOK, fault.CodeFailoverAhead},
		},
		"forwarder waits instead": {
			changes: []change{sync, func(t *topology) { t.primary.SynchronizedStandbySlots = nil }},
			want:    []fault.Code{fault.CodeFailoverOK},
		},
		"forwarder is told not to wait": {
			changes: []change{before17, sync, func(t *topology) { t.leader.DisableStandbyWait = true }},
			want:    []fault.Code{fault.CodeFailoverOK, fault.CodeFailoverAhead},
		},
		"only the URL has the standby": {
			changes: []change{func(t *topology) { t.primary = catalog.FailoverState{} }},
			want:    []fault.Code{fault.CodeFailoverOK, fault.CodeFailoverAhead},
		},
		"slot waits for a stopped standby": {
			changes: []change{func(t *topology) { t.primary.ActivePhysicalSlots = nil }},
			want:    []fault.Code{fault.CodeFailoverOK, fault.CodeFailoverBlocked},
		},
		"default Patroni": {
			changes: []change{before17, sync, patroni, noCopy, func(t *topology) { t.leader.DisableRecovery = true }},
			want:    []fault.Code{fault.CodeFailoverLosesSlot, fault.CodeFailoverPatroni},
			fix:     "without --recover=false",
		},
		"Patroni behind HAProxy": {
			changes: []change{before17, sync, patroni, unlisted},
			want:    []fault.Code{fault.CodeFailoverUnknown, fault.CodeFailoverPatroni},
		},
		"Patroni copies the slot": {
			changes: []change{before17, sync, patroni},
			want:    []fault.Code{fault.CodeFailoverOK},
		},
		"copy left on the former primary": {
			changes: []change{before17, sync, patroni, oldCopy},
			want:    []fault.Code{fault.CodeFailoverStaleSlot},
			fix:     "pg_drop_replication_slot",
		},
		"no forwarder since the failover": {
			changes: []change{before17, sync, patroni, oldCopy, oldSource},
			want:    []fault.Code{fault.CodeFailoverOK},
		},
	}

	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			found := synchronizedPair()
			for _, apply := range test.changes {
				apply(&found)
			}

			var findings report
			findings.checkTopology(found)

			hasCode := func(f rules.Finding, code fault.Code) bool { return f.Code == code }
			if !slices.EqualFunc(findings.Findings, test.want, hasCode) || !strings.Contains(findings.Findings[0].Fix, test.fix) {
				t.Errorf("got %v, want %v with fix %q", findings, test.want, test.fix)
			}
		})
	}
}

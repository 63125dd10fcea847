package repair

import (
	"errors"
	"fmt"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

const deletedMessagesWarning = `"level":"WARN".*"code":"stream-deleted-messages"`

// expectDeletedMessages first requests the status, which makes the forwarder read the stream's state.
func expectDeletedMessages(f *e2e.Forwarder, want float64) {
	f.TB.Helper()

	f.Get("/status")
	f.WaitMetric("outbox_cdc_stream_deleted_messages", want)
}

// expectOnlyMissing checks that verify misses one event, and that its hint names that event.
func expectOnlyMissing(o *e2e.Outbox, eventID string) {
	o.TB.Helper()

	verify := o.Run("verify")
	verify.WaitExit(e2e.ExitOperator, testenv.Timeout)
	e2e.ExpectContains(o.TB, verify.Stdout(), " 1 missing")
	e2e.ExpectContains(o.TB, verify.Stderr(), eventID)
}

func TestDeletedMessageIsReportedButChangesNoVerdict(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewProductionOutbox(t)
	f := o.StartWithEvents(3)
	expectDeletedMessages(f, 0)

	entry := o.Runbook("guides/troubleshooting", "Messages were deleted from the stream")
	o.DeleteMessages(2)

	if record := f.WaitRecord(deletedMessagesWarning); record["hint"] != "outbox-cdc verify" {
		t.Errorf("the warning is %v, want the hint to run verify", record)
	}

	entry.Next()
	entry.Next("EVENT_ID=" + o.Rows()[1])
	e2e.ExpectIDs(t, o.Republished("replay"), o.Rows()[1:2])

	// The count outlasts the repair, so it must not keep any command from succeeding.
	expectDeletedMessages(f, 1)
	o.ExpectOutput("1 message; to see whether events are missing, run: outbox-cdc verify", "status")

	finding := o.Findings("check")["stream-deleted-messages"]
	if finding.Level != rules.LevelOK || !strings.Contains(finding.Message, "1 deleted message") {
		t.Errorf("check reports %+v, want the count without a warning", finding)
	}
}

func TestLeaderWarnsOnlyOfNewlyDeletedMessages(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.DeliverAndStop("a", 6)
	o.DeleteMessages(2, 3)

	f := o.StartStreaming()
	expectDeletedMessages(f, 2)
	o.DeleteMessages(5)

	if record := f.WaitRecord(deletedMessagesWarning); record["messages"] != 1.0 {
		t.Errorf("the first warning is %v, want one of a single message", record)
	}
}

func TestHintOfVerifyRestoresAHundredEvents(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.StartWithEvents(110)

	for sequence := uint64(2); sequence <= 104; sequence++ {
		o.DeleteMessages(sequence)
	}

	replayHint := regexp.MustCompile(`hint: outbox-cdc (replay [^#\n]+)`)

	for _, missing := range []int{103, 3} {
		verify := o.Run("verify")
		verify.WaitExit(e2e.ExitOperator, testenv.Timeout)
		e2e.ExpectContains(t, verify.Stdout(), fmt.Sprintf(" %d missing", missing))

		o.Succeed(strings.Fields(e2e.Submatch(replayHint, verify.Stderr()))...)
		o.DeliverAll()
	}

	o.ExpectUndamaged()
	o.WaitMessageCount(110)
}

func TestPurgeDoesNotHideADeletedReplay(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.StartWithEvents(10)
	replayed := o.Rows()[0]

	o.Purge(jetstream.WithPurgeKeep(5))
	o.Succeed("replay", "--event-id", replayed)
	o.DeliverAll()
	o.DeleteMessages(11)

	expectOnlyMissing(o, replayed)
}

func TestDeletedMessageIsHarmlessWithAnotherCopy(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.StartWithEvents(10)
	rows := o.Rows()

	o.Succeed("replay", "--event-id", rows[2], "--event-id", rows[3], "--event-id", rows[4])
	o.DeliverAll()

	// One event loses its original, and another its copy.
	o.DeleteMessages(3, 12)
	o.ExpectUndamaged()

	// The third loses both.
	o.DeleteMessages(5, 13)
	expectOnlyMissing(o, rows[4])
	o.ExpectPrune(e2e.Pruned{Deleted: 9, Kept: 1})

	o.Succeed("replay", "--event-id", rows[4])
	o.ExpectUndamaged()
	o.ExpectPrune(e2e.Pruned{Deleted: 1})
	o.ExpectUndamaged()
}

func TestRemovalOfOldestMessagesIsNoDamage(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	for name, limit := range map[string]func(*jetstream.StreamConfig){
		"max_msgs":  func(cfg *jetstream.StreamConfig) { cfg.MaxMsgs = 10 },
		"max_bytes": func(cfg *jetstream.StreamConfig) { cfg.MaxBytes = 4096 },
		"max_age":   func(cfg *jetstream.StreamConfig) { cfg.MaxAge = 200 * time.Millisecond },
		"purge":     func(cfg *jetstream.StreamConfig) { cfg.MaxAge = time.Hour },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			o := e2e.NewOutbox(t, testenv.SharedNATS(t))
			o.UpdateStream(e2e.ShortWindow)
			o.UpdateStream(limit)
			o.StartWithEvents(30)

			type counts struct {
				AgedOut int `json:"aged_out_count"`
				Purged  int `json:"purged_count"`
			}

			if name == "max_age" {
				o.WaitMessageCount(0)
			}

			want := counts{AgedOut: 30 - len(o.Stored())}

			if name == "purge" {
				o.Purge(jetstream.WithPurgeKeep(12))
				o.ExpectOutput("replay", "verify")

				want.Purged = 18
			}

			o.ExpectUndamaged()

			if got := e2e.DocumentOf[counts](o, e2e.ExitOK, "verify"); got != want || got == (counts{}) {
				t.Errorf("verify counts %+v, want %+v", got, want)
			}
		})
	}
}

// makeLeader has a server lead the stream.
func makeLeader(c *e2e.NATSCluster, name string) {
	c.TB.Helper()

	// A replica that is behind cannot lead, and asks the leader for its missing messages only every 5 seconds. If each
	// new leader stepped down at once, none would answer. So after a failed attempt, the leader stays for longer than that.
	const catchUpInterval = 6 * time.Second

	request := fmt.Appendf(nil, `{"placement": {"preferred": %q}}`, name)

	var (
		hasSteppedDown bool
		leaderSince    time.Time
	)

	testenv.Eventually(c.TB, 4*testenv.Timeout, func() error {
		if c.Leader() == c.Servers[name] {
			return nil
		}

		if hasSteppedDown {
			hasSteppedDown = false
			leaderSince = time.Now()
		}
		if time.Since(leaderSince) < catchUpInterval {
			return fmt.Errorf("%s does not lead", name)
		}

		hasSteppedDown = true
		_, err := c.JS.Conn().Request("$JS.API.STREAM.LEADER.STEPDOWN."+c.Stream, request, 2*time.Second)

		return errors.Join(fmt.Errorf("%s does not lead", name), err)
	})
}

func TestMaintenanceOfReplicasIsNoDamage(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	c := e2e.NewNATSCluster(t, e2e.ShortWindow)
	c.StartWithEvents(30)
	c.Purge()

	// The stream is empty, so only its state shows that it is still the same.
	for _, name := range []string{"n1", "n2", "n3"} {
		c.Servers[name].Stop()

		if name == "n2" {
			c.Servers[name].RemoveStream(c.Stream)
		}

		c.Servers[name].Start()
		makeLeader(c, name)
		c.ExpectUndamaged()
	}

	for _, replicas := range []int{1, 3} {
		c.UpdateStream(func(cfg *jetstream.StreamConfig) { cfg.Replicas = replicas })
		c.Insert(fmt.Sprint("replicas ", replicas), 1)
		c.ExpectUndamaged()
	}

	c.ExpectStored(c.Rows()[30:]...)
}

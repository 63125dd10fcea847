package e2e

import (
	"errors"
	"fmt"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func (o *outbox) expectUndamaged() {
	o.tb.Helper()

	o.deliverAll()
	o.succeed("verify")
	o.waitVerdict("delivering", exitOK)
}

// startWithEvents starts a forwarder, and returns once it has delivered n events.
func (o *outbox) startWithEvents(n int) *forwarder {
	o.tb.Helper()

	f := o.startStreaming()
	o.insertTx("first", n)
	o.deliverAll()

	return f
}

const deletedMessagesWarning = `"level":"WARN".*"code":"stream-deleted-messages"`

// expectDeletedMessages first requests the status, which makes the forwarder read the stream's state.
func (f *forwarder) expectDeletedMessages(want float64) {
	f.tb.Helper()

	f.get("/status")
	f.waitMetric("outbox_cdc_stream_deleted_messages", want)
}

func (o *outbox) deleteMessages(sequences ...uint64) {
	o.tb.Helper()

	stream := o.openStream()

	for _, sequence := range sequences {
		if err := stream.DeleteMsg(o.tb.Context(), sequence); err != nil {
			o.tb.Fatal(err)
		}
	}
}

// expectOnlyMissing checks that verify misses one event, and that its hint names that event.
func (o *outbox) expectOnlyMissing(eventID string) {
	o.tb.Helper()

	verify := o.run("verify")
	verify.WaitExit(exitOperator, testenv.Timeout)
	expectContains(o.tb, verify.Stdout(), " 1 missing")
	expectContains(o.tb, verify.Stderr(), eventID)
}

func TestDeletedMessageIsReportedButChangesNoVerdict(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newProductionOutbox(t)
	f := o.startWithEvents(3)
	f.expectDeletedMessages(0)

	entry := o.runbook("guides/troubleshooting", "Messages were deleted from the stream")
	o.deleteMessages(2)

	if record := f.waitRecord(deletedMessagesWarning); record["hint"] != "outbox-cdc verify" {
		t.Errorf("the warning is %v, want the hint to run verify", record)
	}

	entry.next()
	entry.next("EVENT_ID=" + o.rows()[1])
	expectIDs(t, o.republished("replay"), o.rows()[1:2])

	// The count outlasts the repair, so it must not keep any command from succeeding.
	f.expectDeletedMessages(1)
	o.expectOutput("1 message; to see whether events are missing, run: outbox-cdc verify", "status")

	finding := o.findings("check")["stream-deleted-messages"]
	if finding.Level != rules.LevelOK || !strings.Contains(finding.Message, "1 deleted message") {
		t.Errorf("check reports %+v, want the count without a warning", finding)
	}
}

func TestLeaderWarnsOnlyOfNewlyDeletedMessages(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	o.deliverAndStop("a", 6)
	o.deleteMessages(2, 3)

	f := o.startStreaming()
	f.expectDeletedMessages(2)
	o.deleteMessages(5)

	if record := f.waitRecord(deletedMessagesWarning); record["messages"] != 1.0 {
		t.Errorf("the first warning is %v, want one of a single message", record)
	}
}

func TestHintOfVerifyRestoresAHundredEvents(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	o.startWithEvents(110)

	for sequence := uint64(2); sequence <= 104; sequence++ {
		o.deleteMessages(sequence)
	}

	replayHint := regexp.MustCompile(`hint: outbox-cdc (replay [^#\n]+)`)

	for _, missing := range []int{103, 3} {
		verify := o.run("verify")
		verify.WaitExit(exitOperator, testenv.Timeout)
		expectContains(t, verify.Stdout(), fmt.Sprintf(" %d missing", missing))

		o.succeed(strings.Fields(submatch(replayHint, verify.Stderr()))...)
		o.deliverAll()
	}

	o.expectUndamaged()
	o.waitMessageCount(110)
}

func TestPurgeDoesNotHideADeletedReplay(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	o.startWithEvents(10)
	replayed := o.rows()[0]

	o.purge(jetstream.WithPurgeKeep(5))
	o.succeed("replay", "--event-id", replayed)
	o.deliverAll()
	o.deleteMessages(11)

	o.expectOnlyMissing(replayed)
}

func TestDeletedMessageIsHarmlessWithAnotherCopy(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	o.startWithEvents(10)
	rows := o.rows()

	o.succeed("replay", "--event-id", rows[2], "--event-id", rows[3], "--event-id", rows[4])
	o.deliverAll()

	// One event loses its original, and another its copy.
	o.deleteMessages(3, 12)
	o.expectUndamaged()

	// The third loses both.
	o.deleteMessages(5, 13)
	o.expectOnlyMissing(rows[4])
	o.expectPrune(pruned{Deleted: 9, Kept: 1})

	o.succeed("replay", "--event-id", rows[4])
	o.expectUndamaged()
	o.expectPrune(pruned{Deleted: 1})
	o.expectUndamaged()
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

			o := newOutbox(t, testenv.SharedNATS(t))
			o.updateStream(shortWindow)
			o.updateStream(limit)
			o.startWithEvents(30)

			type counts struct {
				AgedOut int `json:"aged_out_count"`
				Purged  int `json:"purged_count"`
			}

			if name == "max_age" {
				o.waitMessageCount(0)
			}

			want := counts{AgedOut: 30 - len(o.stored())}

			if name == "purge" {
				o.purge(jetstream.WithPurgeKeep(12))
				o.expectOutput("replay", "verify")

				want.Purged = 18
			}

			o.expectUndamaged()

			if got := documentOf[counts](o, exitOK, "verify"); got != want || got == (counts{}) {
				t.Errorf("verify counts %+v, want %+v", got, want)
			}
		})
	}
}

// makeLeader has a server lead the stream.
func (c *natsCluster) makeLeader(name string) {
	c.tb.Helper()

	// A replica that is behind cannot lead, and asks the leader for its missing messages only every 5 seconds. If each
	// new leader stepped down at once, none would answer. So after a failed attempt, the leader stays for longer than that.
	const catchUpInterval = 6 * time.Second

	request := fmt.Appendf(nil, `{"placement": {"preferred": %q}}`, name)

	var (
		hasSteppedDown bool
		leaderSince    time.Time
	)

	testenv.Eventually(c.tb, 4*testenv.Timeout, func() error {
		if c.leader() == c.servers[name] {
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
		_, err := c.js.Conn().Request("$JS.API.STREAM.LEADER.STEPDOWN."+c.stream, request, 2*time.Second)

		return errors.Join(fmt.Errorf("%s does not lead", name), err)
	})
}

func TestMaintenanceOfReplicasIsNoDamage(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	c := newNATSCluster(t, shortWindow)
	c.startWithEvents(30)
	c.purge()

	// The stream is empty, so only its state shows that it is still the same.
	for _, name := range []string{"n1", "n2", "n3"} {
		c.servers[name].Stop()

		if name == "n2" {
			c.servers[name].RemoveStream(c.stream)
		}

		c.servers[name].Start()
		c.makeLeader(name)
		c.expectUndamaged()
	}

	for _, replicas := range []int{1, 3} {
		c.updateStream(func(cfg *jetstream.StreamConfig) { cfg.Replicas = replicas })
		c.insert(fmt.Sprint("replicas ", replicas), 1)
		c.expectUndamaged()
	}

	c.expectStored(c.rows()[30:]...)
}

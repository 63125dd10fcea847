package e2e

import (
	"errors"
	"fmt"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// reportedDamage is an item of damage in the JSON output of status, verify and accept.
type reportedDamage struct {
	ID, Kind, Cause string
	Events          int
	EventIDs        []string `json:"event_ids"`
}

func (o *outbox) makeHoles(sequences ...uint64) {
	o.tb.Helper()

	stream := o.openStream()
	for _, sequence := range sequences {
		if err := stream.DeleteMsg(o.tb.Context(), sequence); err != nil {
			o.tb.Fatal(err)
		}
	}
}

// expectHole checks that all commands report the same single item of damage, and returns it.
func (o *outbox) expectHole(kind string, events int) reportedDamage {
	o.tb.Helper()

	type report struct{ Damage []reportedDamage }

	listed := documentOf[report](o, exitOK, "accept").Damage
	if len(listed) != 1 || listed[0].Kind != kind || listed[0].Cause != "hole" || listed[0].Events != events {
		o.tb.Fatalf("accept lists %+v, want a hole with %d %s events", listed, events, kind)
	}

	for _, command := range []string{"status", "verify"} {
		if got := documentOf[report](o, exitOperator, command).Damage; !reflect.DeepEqual(got, listed) {
			o.tb.Fatalf("%s reports %+v, want %+v", command, got, listed)
		}
	}

	wait := o.run("wait")
	wait.WaitExit(exitOperator, testenv.Timeout)
	expectContains(o.tb, wait.Stderr(), "accept "+listed[0].ID)

	return listed[0]
}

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

// pruneRowsAndReceipts leaves nothing of the events so far in PostgreSQL. It delivers one more for that.
func (o *outbox) pruneRowsAndReceipts() {
	o.tb.Helper()

	ids := o.rows()

	o.insert("successor", 1)
	o.waitConfirmed()
	o.exec(keepRowsAnHourSQL)

	// A receipt stays until the transactions that are older than it have ended.
	testenv.Eventually(o.tb, testenv.Timeout, func() error {
		o.prune(exitOK)

		if n := o.value("SELECT count(*)::text FROM outbox_cdc.outbox_receipt WHERE state = 'stored' AND event_ids && $1", ids); n != "0" {
			return fmt.Errorf("%s receipts remain", n)
		}

		return nil
	})
}

func TestRecoverFillsHolesOnce(t *testing.T) {
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	f := o.startWithEvents(30)
	rows := o.rows()
	missing := []string{rows[4], rows[29]}

	o.makeHoles(5, 30)
	expectIDs(t, o.expectHole("missing", 2).EventIDs, missing)
	f.waitMetric("outbox_cdc_missing_events", 2)
	f.waitLog("messages were deleted from the stream")

	o.expectRecover(recovered{Queued: 2})
	o.expectRecover(recovered{})
	o.expectUndamaged()
	expectIDs(t, o.republished("repair"), missing)

	// A refill puts the events back in their places, without the repairs.
	o.recreateStream(shortWindow)
	o.expectRecover(recovered{Queued: 30})
	o.deliverAll()
	o.expectAll()

	o.makeHoles(5)
	o.expectHole("missing", 1)
}

func TestAcceptTakesNoUnseenDamage(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	o.startWithEvents(30)

	o.makeHoles(5)
	first := o.expectHole("missing", 1)

	o.insert("later", 3)
	o.waitConfirmed()
	o.succeed("accept", first.ID)
	o.expectUndamaged()

	o.makeHoles(10, 11)
	second := o.expectHole("missing", 2)
	o.makeHoles(12, 13)

	for _, id := range []string{first.ID, second.ID} {
		o.run("accept", id).WaitExit(exitUsage, testenv.Timeout)
	}

	third := o.expectHole("missing", 4)
	o.expectPrune(pruned{Deleted: 29, Kept: 4})
	o.succeed("accept", third.ID)
	o.expectUndamaged()
}

func TestHoleWithoutRowIsIncident(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutboxOn(t, testenv.CopyPostgres(t, nil), testenv.SharedNATS(t))
	o.startWithEvents(10)
	rows := o.rows()

	o.expectPrune(pruned{Deleted: 10})
	o.makeHoles(5)

	named := o.expectHole("lost", 1)
	expectIDs(t, named.EventIDs, rows[4:5])
	o.expectRecover(recovered{})

	// The incident outlasts the receipts, and a hole is noticed without them.
	o.insert("second", 3)
	o.waitConfirmed()
	o.pruneRowsAndReceipts()
	o.succeed("accept", named.ID)
	o.expectUndamaged()

	o.makeHoles(7)
	o.succeed("accept", o.expectHole("lost", 1).ID)
	o.expectUndamaged()
}

func TestHoleIsHarmlessWithAnotherMessage(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutboxOn(t, testenv.CopyPostgres(t, nil), testenv.SharedNATS(t))
	o.startWithEvents(10)
	rows := o.rows()

	o.succeed("replay", "--event-id", rows[2], "--event-id", rows[3], "--event-id", rows[4])
	o.deliverAll()

	// One event loses its original, and another its copy.
	o.makeHoles(3, 12)
	o.expectUndamaged()

	o.makeHoles(5, 13)
	expectIDs(t, o.expectHole("missing", 1).EventIDs, rows[4:5])
	o.expectRecover(recovered{Queued: 1})
	o.deliverAll()

	o.pruneRowsAndReceipts()
	o.expectUndamaged()
}

func TestPurgeDoesNotHideADeletedReplay(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	o.startWithEvents(10)

	o.purge(jetstream.WithPurgeKeep(5))
	o.succeed("replay", "--event-id", o.rows()[0])
	o.deliverAll()
	o.makeHoles(11)

	o.expectHole("missing", 1)
	o.expectPrune(pruned{Deleted: 9, Kept: 1})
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

func TestHoleOfLeadingReplicaKeepsItsRows(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	// A block has 8 MB.
	const events, payloadBytes, survivingBytes = 150, 60_000, 5 << 20

	// Each attempt reads a random replica.
	const attempts = 4

	c := newNATSCluster(t, shortWindow)
	c.makeLeader("n1")
	c.startStreaming()
	c.insertPaddedTx("large", events, payloadBytes)
	c.deliverAll()

	c.servers["n1"].Kill()
	c.servers["n1"].TruncateFirstBlock(c.stream, survivingBytes)
	c.insert("later", 5)
	c.deliverAll()
	c.servers["n1"].Start()

	c.makeLeader("n1")
	c.waitVerdict("missing", exitOperator)

	missing := events + 5 - int(c.openStream().CachedInfo().State.Msgs)

	for range attempts {
		c.expectHole("missing", missing)
		c.expectPrune(pruned{Deleted: events + 5 - missing, Kept: missing}, "--dry-run")
	}

	// The hole of a follower must not make the commands disagree.
	c.makeLeader("n2")

	for range attempts {
		c.expectUndamaged()
	}

	c.makeLeader("n1")
	c.expectRecover(recovered{Queued: missing})
	c.expectUndamaged()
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

func TestHolesKeepTheirIDWhileTheyExpire(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	o.updateStream(func(cfg *jetstream.StreamConfig) { cfg.MaxMsgs = 20 })
	o.startWithEvents(20)

	o.makeHoles(3, 15)
	id := o.expectHole("missing", 2).ID

	testenv.Eventually(t, testenv.Timeout, func() error {
		if !strings.Contains(o.value("SELECT reported_holes::text FROM outbox_cdc.outbox_source"), id) {
			return errors.New("the leader has not reported the holes")
		}

		return nil
	})

	o.insert("later", 8)
	o.waitConfirmed()
	o.expectHole("missing", 1)
	o.succeed("accept", id)
	o.expectUndamaged()
}

func TestRefillLeavesOutAcceptedEvents(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	o.startWithEvents(10)

	o.makeHoles(5)
	o.succeed("accept", o.expectHole("missing", 1).ID)

	o.recreateStream(shortWindow)
	o.expectRecover(recovered{Queued: 9})
	o.expectUndamaged()
	o.expectStored(slices.Delete(o.rows(), 4, 5)...)
}

// countHoleLists counts the requests for the list of deleted messages from now on.
func (o *outbox) countHoleLists() (count func() int) {
	o.tb.Helper()

	conn := testenv.ConnectNATS(o.tb, o.natsURL)

	requests, err := conn.SubscribeSync("$JS.API.STREAM.INFO." + o.stream)
	if err = errors.Join(err, conn.Flush()); err != nil {
		o.tb.Fatal(err)
	}

	return func() (lists int) {
		if err := conn.Flush(); err != nil {
			o.tb.Fatal(err)
		}

		for {
			request, err := requests.NextMsg(0)
			if err != nil {
				return lists
			}

			if strings.Contains(string(request.Data), `"deleted_details":true`) {
				lists++
			}
		}
	}
}

func TestManyClosedHolesAreNotListedAgain(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	const purged = 1500

	for _, publisher := range []string{"outbox", "another program"} {
		t.Run(publisher, func(t *testing.T) {
			t.Parallel()

			o := newOutbox(t, testenv.SharedNATS(t))
			f := o.startWithEvents(3)
			subject := o.stream + ".telemetry.sampled"

			if publisher == "outbox" {
				o.query("SELECT count(outbox_append('telemetry', n::text, 'sampled', '{}'))::text FROM generate_series(1, $1::int) n", purged)
			} else {
				js := testenv.JetStream(t, o.natsURL)

				for range purged {
					if _, err := js.Publish(t.Context(), subject, []byte("{}")); err != nil {
						t.Fatal(err)
					}
				}
			}

			o.insert("last", 1)
			o.deliverAll()
			f.stop()
			o.purge(jetstream.WithPurgeSubject(subject))

			o.startStreaming()

			if publisher == "outbox" {
				o.succeed("accept", o.expectHole("missing", purged).ID)
			}

			o.expectValue("false", "SELECT isempty(closed_holes)::text FROM outbox_cdc.outbox_source")

			// The forwarder may have been in the middle of an observation.
			o.expectUndamaged()

			countLists := o.countHoleLists()
			o.expectUndamaged()
			o.succeed("check")
			o.succeed("prune", "--retention", "1ms", "--dry-run")

			if lists := countLists(); lists > 0 {
				t.Errorf("the holes were listed %d times", lists)
			}

			o.makeHoles(2)
			o.expectHole("missing", 1)

			if countLists() == 0 {
				t.Error("the test has not noticed the requests for the new hole")
			}
		})
	}
}

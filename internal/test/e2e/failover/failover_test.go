package failover

import (
	"encoding/json"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/devstack"
	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// expectFailoverLogged checks the logs of a promotion that has started the given timeline.
func expectFailoverLogged(p *e2e.Pair, forwarders []*e2e.Forwarder, timeline int, slotSurvives bool) {
	p.TB.Helper()

	change := fmt.Sprintf(`"old_primary":"%s","new_primary":"%s","old_timeline":%d,"timeline":%d,`,
		testenv.AddressOf(p.TB, p.Standby.URL("postgres")),
		testenv.AddressOf(p.TB, p.Primary.URL("postgres")),
		timeline-1, timeline)

	outcome := `"slot_outcome":"lost"`
	if slotSurvives {
		outcome = `"slot_outcome":"survived"`
	}

	for _, f := range forwarders {
		f.WaitLine(`"failover detected".*`+change, 2*testenv.Timeout)
		f.WaitLine(`"failover complete".*"result":"(no events are missing or orphaned|\d+ events? \w+ orphaned).*`+change+".*"+outcome, 2*testenv.Timeout)
	}

	logs := forwarders[0].Stderr() + forwarders[1].Stderr()
	queued := sumOfAttribute(logs, "queued the undelivered rows", "queued")

	for _, f := range forwarders {
		if recovered := sumOfAttribute(f.Stderr(), "failover complete", "events_recovered"); recovered != queued {
			p.TB.Errorf("recover has queued %d events, but the summaries report %d", queued, recovered)
		}
	}

	for _, f := range forwarders {
		if log := f.Stderr(); strings.Count(log, `"msg":"queued the undelivered rows"`) > strings.Count(log, `"msg":"slot replaced"`) {
			p.TB.Error("a forwarder has logged a recovery without replacing the slot")
		}
	}

	if noise := regexp.MustCompile(`.*(tls error|ValidateConnect|dial error).*`).FindString(logs); noise != "" {
		p.TB.Errorf("a forwarder has logged the driver's words: %s", noise)
	}

	// Only orphaned events need an operator.
	for line := range strings.Lines(logs) {
		callsOperator := strings.Contains(line, `"level":"ERROR"`) || strings.Contains(line, `"hint":"outbox-cdc recover`)
		if callsOperator && !strings.Contains(line, `"code":"incident"`) {
			p.TB.Errorf("a forwarder has called for an operator: %s", line)
		}
	}
}

// sumOfAttribute adds up the values of a numeric attribute in the JSON log records with a message.
func sumOfAttribute(logs, message, name string) (sum int) {
	attribute := regexp.MustCompile(`"msg":"` + message + `".*"` + name + `":(\d+)`)

	for _, match := range attribute.FindAllStringSubmatch(logs, -1) {
		value, _ := strconv.Atoi(match[1]) // The pattern matches only digits.
		sum += value
	}

	return sum
}

// The servers swap roles under load while the forwarders keep running. Rounds alternate between a
// clean switchover and a crash with replication lag. On PostgreSQL 17 and later the slot fails
// over; on older versions the forwarders recreate it.
func TestPromotionsUnderLoadBreakNoGuarantee(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	p := e2e.NewPair(t, testenv.SharedNATS(t))
	synced := p.Primary.Major() >= 17
	rounds := 2 * testenv.SoakFactor(t)

	recoverFlag := fmt.Sprint("--recover=", !synced)
	forwarders := []*e2e.Forwarder{p.StartStreaming(recoverFlag), p.StartStandby(recoverFlag)}

	l := p.StartLoad(2)
	for round := range rounds {
		if synced {
			p.Exec("ALTER SYSTEM SET synchronized_standby_slots = standby", "SELECT pg_reload_conf()")
		}

		p.WaitDelivered()
		p.WaitStandby()

		if round%2 == 0 {
			e2e.StopServer(t, p.Primary, devstack.StopFast)
			p.Promote()
		} else {
			p.Link.Cut()
			l.WaitWritten(200)
			e2e.StopServer(t, p.Primary, devstack.StopImmediate)

			// Otherwise the last receipt could reach the new primary, and hide orphaned events from the log.
			waitUntilNoneStreams(t, forwarders)
			p.Promote()
			e2e.BaseBackup(t, p.Primary, p.Standby)
		}

		p.Follow()
		expectFailoverLogged(p, forwarders, round+2, synced)
		l.WaitWritten(200)
	}

	l.End()
	p.WaitDelivered()

	messages := p.Published()
	p.ExpectIncreasingPositions(messages)

	// Without synchronized_standby_slots, the stream may hold events whose rows were never replicated.
	orphans := p.IDsWithoutRows(messages)
	if !synced {
		messages = p.WithRows(messages)
	}

	p.ExpectEachRowInOrder(messages)

	for _, f := range forwarders {
		f.WaitReady()
	}

	p.AcceptOrphans(orphans)
	report := e2e.DocumentOf[e2e.Verification](p.Outbox, e2e.ExitOK, "verify")

	for _, f := range forwarders {
		if orphaned := sumOfAttribute(f.Stderr(), "failover complete", "events_orphaned"); orphaned != len(orphans) {
			t.Errorf("the log reports %d orphaned events, but %d messages have no row", orphaned, len(orphans))
		}
	}

	t.Logf("%d promotions on PostgreSQL %d, verify: %+v", rounds, p.Primary.Major(), report)
}

func waitUntilNoneStreams(tb testing.TB, forwarders []*e2e.Forwarder) {
	tb.Helper()

	testenv.Eventually(tb, testenv.Timeout, func() error {
		if slices.ContainsFunc(forwarders, func(f *e2e.Forwarder) bool { return f.LastState() == "streaming" }) {
			return errors.New("a forwarder is still streaming")
		}
		return nil
	})
}

func TestObservingDrillRemovesOrNamesItsSlots(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	const drillSlotsSQL = "SELECT count(*)::text FROM pg_replication_slots WHERE slot_name LIKE 'outbox_cdc_drill%'"

	p := e2e.NewPair(t, testenv.SharedNATS(t))

	// The former primary is back before the drill ends.
	report := drillSwitchover(p, func() { e2e.StartInRecovery(t, p.Standby, "") })
	if slots := testenv.Query(t, p.Standby.URL("postgres"), drillSlotsSQL)[0]; slots != "0" || len(report.Leftovers) > 0 {
		t.Errorf("%s slots remain on the former primary: %+v", slots, report)
	}

	e2e.StopServer(t, p.Standby, devstack.StopFast)
	p.Follow()

	// The former primary stays down.
	report = drillSwitchover(p, func() {})
	formerURL := p.Standby.URL("postgres")
	if len(report.Leftovers) != 1 || report.Leftovers[0].Server != testenv.AddressOf(t, formerURL) {
		t.Fatalf("the former primary is not named: %+v", report)
	}

	e2e.StartInRecovery(t, p.Standby, "")
	testenv.Exec(t, formerURL, report.Leftovers[0].Statement)
	if slots := testenv.Query(t, formerURL, drillSlotsSQL)[0]; slots != "0" {
		t.Errorf("%s slots remain after %s", slots, report.Leftovers[0].Statement)
	}
}

type drillReport struct {
	Failovers []struct {
		SlotSurvived bool `json:"slot_survived"`
	}
	Caveat    string
	Leftovers []struct{ Server, Statement string }
}

// drillSwitchover swaps the servers' roles under an observing drill.
func drillSwitchover(p *e2e.Pair, afterPromotion func()) (report drillReport) {
	p.TB.Helper()

	drill := p.Run("drill", "--observe", "--duration", "1h", "--rate", "20", "--json")
	drill.WaitLine("stands by", 2*testenv.Timeout)

	// A fast shutdown sends all WAL to a connected standby server.
	p.ExpectValue("1", "SELECT count(*)::text FROM pg_replication_slots WHERE slot_name = 'standby' AND active")
	e2e.StopServer(p.TB, p.Primary, devstack.StopFast)
	drill.WaitLine("no events since", testenv.Timeout)

	p.Promote()
	afterPromotion()
	drill.WaitLine("[AB] delivers", 2*testenv.Timeout)

	drill.Signal(syscall.SIGINT)
	drill.WaitLine("Failover from", 2*testenv.Timeout)
	drill.WaitExit(e2e.ExitOK, testenv.Timeout)

	if err := json.Unmarshal([]byte(drill.Stdout()), &report); err != nil {
		p.TB.Fatal(err)
	}
	if len(report.Failovers) != 1 || report.Caveat == "" {
		p.TB.Fatalf("want one failover and a caveat: %+v", report)
	}
	if canSurvive := p.Primary.Major() >= 17; report.Failovers[0].SlotSurvived && !canSurvive {
		p.TB.Error("the slot is reported to have survived")
	}

	return report
}

// A leader refills a new stream, but cannot publish the first event. The failover loses what it has recorded about
// that event, and the stream has the second one.
func TestPromotionHidesNoUnpublishedRefill(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	p := e2e.NewPair(t, testenv.SharedNATS(t), e2e.DefinedWith("--no-failover"))
	first := p.InsertEvent("first", "{}")
	p.DeliverAndStop("second", 1)
	p.AdvanceSlot()
	p.CopySlot()

	p.RecreateStream(e2e.ShortWindow)
	p.Succeed("recover")
	p.Query("UPDATE outbox SET topic = 'elsewhere' WHERE event_id = $1", first)

	p.FailOverUnsynchronized(func() {
		lagging := p.StartStreaming()
		p.WaitStored(1)
		lagging.Kill()
	})

	p.StartStreaming("--recover=false")
	p.WaitVerdict("missing", e2e.ExitOperator)

	p.Exec(e2e.CorrectTopicsSQL)
	p.Succeed("recover")
	p.DeliverAll()
	e2e.ExpectIDs(t, p.PublishedIDs(), append(p.IDsOf("second"), first))
}

// The failover loses the record of a complete repair. The messages have new times, but a consumer has removed some,
// so a second repair could not read them back.
func TestPromotionRepeatsNoRepairOfAWorkQueue(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	server := testenv.NATS(t)
	p := e2e.NewPair(t, server.URL(), e2e.DefinedWith("--no-failover"))
	p.RecreateStream(func(cfg *jetstream.StreamConfig) { cfg.Retention = jetstream.WorkQueuePolicy })

	p.DeliverAndStop("kept", 1)
	snapshot := testenv.SnapshotStores(t, server)

	p.DeliverAndStop("repaired", 3)
	p.AdvanceSlot()
	p.CopySlot()
	snapshot.PowerFailure()

	p.FailOverUnsynchronized(func() {
		lagging := p.StartStreaming()
		p.WaitLastSequence(4)
		lagging.Kill()
	})

	p.Consume(p.Rows()[:3])
	p.StartStreaming()
	p.Insert("new", 1)
	p.DeliverAll()

	p.WaitLastSequence(5)
}

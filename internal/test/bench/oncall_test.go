package bench

import (
	"fmt"
	"net/http"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

const (
	leaderStatements  metric = "statements/s, leader"
	leaderConnections metric = "connections, leader"
	standbyStatements metric = "statements/s, standby"
	takeoverTime      metric = "takeover, ms"
	resumeTime        metric = "resume after NATS, ms"
	showTime          metric = "slowest show, ms"
)

// BenchmarkIdle counts what a leader and a standby ask of PostgreSQL while Prometheus scrapes them, with and
// without traffic in another table. Each minute includes an audit.
func BenchmarkIdle(b *testing.B) {
	for _, name := range []string{"quiet", "unrelated-writes"} {
		b.Run(name, func(b *testing.B) {
			results := takeTurns(b, 1, withBaseline(forwarder), func(p program) figures {
				return newFixture(b, newBacklogs(b), condition{}).idle(p, name != "quiet")
			})

			enforce(b, results, idleTargets...)
		})
	}
}

var idleTargets = []target{
	{leaderStatements, absolute, atMost, 3},
	{leaderConnections, absolute, atMost, 3},
	{standbyStatements, absolute, atMost, 4},
}

// idle measures a leader and a standby that have no events to deliver.
func (f *fixture) idle(p program, writesElsewhere bool) figures {
	r := f.newRun(p)
	r.db.exec(f.tb, "CREATE TABLE unrelated (n int)")
	r.db.exec(f.tb, "ALTER DATABASE postgres SET log_statement = 'all'")

	leader := r.startWithHTTP("streaming")
	defer leader.Kill()

	standby := r.startWithHTTP("standby")
	defer standby.Kill()

	return r.observeIdle(leader, standby, writesElsewhere)
}

// node is a forwarder whose metrics can be scraped.
type node struct {
	*testenv.Program

	url string
}

// name ends the application_name of its connections.
func (n node) name() string {
	return fmt.Sprintf("[%d]", n.PID())
}

func (r *run) startWithHTTP(state string) node {
	process := r.command("start", "--http", "127.0.0.1:0")
	starting := process.WaitLine(`"msg":"starting"`, testenv.Timeout)
	process.WaitLine(`"state":"`+state+`"`, testenv.Timeout)

	return node{process, regexp.MustCompile(`http://[\d.:]+`).FindString(starting)}
}

func (n node) scrape(tb testing.TB) {
	request, err := http.NewRequestWithContext(tb.Context(), http.MethodGet, n.url+"/metrics", nil)
	must(tb, err)

	request.Close = true

	response, err := http.DefaultClient.Do(request)
	must(tb, err)
	must(tb, response.Body.Close())
}

func (r *run) observeIdle(leader, standby node, writesElsewhere bool) figures {
	const (
		settling       = 7 * time.Second
		period         = time.Minute
		scrapeInterval = 15 * time.Second
		step           = 50 * time.Millisecond

		connectionsSQL = `SELECT count(*) FROM pg_stat_activity WHERE strpos(application_name, $1) > 0`
	)

	<-time.After(settling)
	r.db.clearLog(r.tb)

	result := figures{}
	startedAt := time.Now()

	for scrapedAt := (time.Time{}); time.Since(startedAt) < period; <-time.After(step) {
		if time.Since(scrapedAt) >= scrapeInterval {
			scrapedAt = time.Now()
			leader.scrape(r.tb)
			standby.scrape(r.tb)
		}

		if writesElsewhere {
			r.db.exec(r.tb, "INSERT INTO unrelated VALUES (1)")
		}

		result[leaderConnections] = max(result[leaderConnections], queryValue[float64](r.tb, r.db, connectionsSQL, leader.name()))
	}

	log := r.db.readLog(r.tb)
	rate := func(n node) float64 {
		entries := regexp.MustCompile(regexp.QuoteMeta(n.name())+` LOG: +(statement|execute)`).FindAllString(log, -1)
		if len(entries) == 0 {
			r.tb.Fatalf("the server has logged no statement of process %s", n.name())
		}

		return float64(len(entries)) / time.Since(startedAt).Seconds()
	}

	result[leaderStatements] = rate(leader)
	result[standbyStatements] = rate(standby)

	return result
}

// BenchmarkResume measures the time until the next event is stored, after the leader has been killed and after
// NATS has returned. It reports the worst round.
func BenchmarkResume(b *testing.B) {
	const insertSQL = `SELECT outbox_append('order', '1', 'placed')`

	r := newFixture(b, newBacklogs(b), condition{}).newRun(forwarder)
	proxy := testenv.NewProxy(b, testenv.AddressOf(b, r.natsURL))
	r.natsURL = proxy.URL(r.natsURL)

	leader := r.startWithHTTP("streaming")
	result := figures{}

	// measure returns the milliseconds from an action until the stream has one more message.
	measure := func(action func()) float64 {
		info, err := r.stream.Info(b.Context())
		must(b, err)

		startedAt := time.Now()
		action()
		r.process = leader.Program

		return 1000 * r.waitStored(int(info.State.Msgs)+1).LastTime.Sub(startedAt).Seconds()
	}

	// The longer outages make the leader give up the slot.
	for _, outage := range []time.Duration{time.Second, 7 * time.Second, 13 * time.Second, 24 * time.Second} {
		proxy.Cut()
		r.db.exec(b, insertSQL)
		<-time.After(outage)

		result[resumeTime] = max(result[resumeTime], measure(proxy.Resume))
	}

	for range runCount(b) {
		standby := r.startWithHTTP("standby")

		result[takeoverTime] = max(result[takeoverTime], measure(func() {
			leader.Kill()
			leader = standby
			r.db.exec(b, insertSQL)
		}))
	}

	enforce(b, []series{{string(forwarder), []figures{result}}},
		target{takeoverTime, absolute, atMost, 1000},
		target{resumeTime, absolute, atMost, 1000})
}

// slowestShow returns the milliseconds that show takes for the worst of several events that have a row.
// It also prints the time for an unknown ID, for which all receipts are scanned.
func (h *history) slowestShow() (millis float64) {
	const idSQL = `SELECT event_id::text FROM outbox WHERE id >= (SELECT min(id) + $1::float8 * (max(id) - min(id)) FROM outbox) ORDER BY id LIMIT 1`

	h.db.exec(h.tb, "SELECT outbox_append('order', 'waiting', 'placed') FROM generate_series(1, 20)")

	questions := [][]string{{"--aggregate", "order/waiting"}, {"--event-id", "00000000-0000-0000-0000-000000000000"}}
	for _, share := range []float64{0, 0.5, 0.98} {
		questions = append(questions, []string{"--event-id", queryValue[string](h.tb, h.db, idSQL, share)})
	}

	for _, question := range questions {
		startedAt := time.Now()
		show := h.command(append([]string{"show"}, question...)...)
		code := show.Wait(stepTimeout)
		elapsed := time.Since(startedAt)

		isUnknown := strings.HasPrefix(question[1], "00000000-")
		if (code != 0) != isUnknown {
			h.tb.Fatalf("show %s exits with %d: %s", question, code, show.Stderr())
		}

		fmt.Printf("%s: show %s: %s\n", h.name, question, elapsed.Round(time.Millisecond))

		if !isUnknown {
			millis = max(millis, 1000*elapsed.Seconds())
		}
	}

	h.db.exec(h.tb, "UPDATE outbox SET aggregate_id = id WHERE aggregate_type = 'order' AND aggregate_id = 'waiting'")

	return millis
}

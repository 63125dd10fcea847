package e2e

import (
	"encoding/json"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// This file runs any command and checks its output. The commands that change an outbox follow: recover,
// replay, accept and prune.

// The exit codes are repeated here, not imported, so that changing one fails the tests.
const (
	exitOK       = 0
	exitFailed   = 1
	exitUsage    = 2
	exitOperator = 3
)

// run starts a command, inserting this outbox's flags after the command's name.
func (o *outbox) run(args ...string) *testenv.Program {
	o.tb.Helper()

	words := 1
	if slices.Contains([]string{"dead-letter", "publication", "slot", "migrate"}, args[0]) {
		words = 2
	}

	flags := []string{
		"--database-url", o.forwarderDatabaseURL,
		"--nats-url", o.forwarderNATSURL,
		"--slot", o.slot,
	}

	// All other commands have to load the definition.
	defines := args[0] == "setup" || slices.Contains(args, "--setup")
	if defines && !slices.Contains(args, "--update") {
		flags = append(flags, "--stream", o.stream, "--table", o.table, "--subject", o.stream+".{aggregate_type}.{event_type}")
		flags = append(flags, o.definition...)
	}

	args = slices.Concat(args[:words], flags, o.flags, args[words:])
	return testenv.RunCommand(o.tb, testenv.Command{Path: testenv.Binary(o.tb), Args: args, Env: o.env})
}

func (o *outbox) succeed(args ...string) {
	o.tb.Helper()
	o.run(args...).WaitExit(0, testenv.Timeout)
}

// documentOf runs a command with --json, checks its exit code and returns the decoded output.
func documentOf[T any](o *outbox, code int, args ...string) (document T) {
	o.tb.Helper()

	if !slices.Contains(args, "--json") {
		args = append(args, "--json")
	}
	p := o.run(args...)
	p.WaitExit(code, 4*testenv.Timeout)

	if err := json.Unmarshal([]byte(p.Stdout()), &document); err != nil {
		o.tb.Fatalf("%v: %v in %q", args, err, p.Stdout())
	}
	return document
}

// runBare starts a command that is given only the two URLs and, unless it is the default, the outbox's name.
func (o *outbox) runBare(args ...string) *testenv.Program {
	o.tb.Helper()

	env := []string{"DATABASE_URL=" + o.forwarderDatabaseURL, "NATS_URL=" + o.forwarderNATSURL}
	if o.slot != "" && o.slot != "outbox" {
		env = append(env, "OUTBOX_CDC_SLOT="+o.slot)
	}

	return testenv.RunCommand(o.tb, testenv.Command{Path: testenv.Binary(o.tb), Args: args, Env: env})
}

// expectBare runs a bare command, and returns its standard output.
func (o *outbox) expectBare(args ...string) string {
	o.tb.Helper()

	p := o.runBare(args...)
	p.WaitExit(exitOK, 2*testenv.Timeout)

	return p.Stdout()
}

// expectOutput runs a command that must succeed and print want.
func (o *outbox) expectOutput(want string, args ...string) {
	o.tb.Helper()

	command := o.run(args...)
	command.WaitExit(0, testenv.Timeout)

	if got := command.Stdout(); !strings.Contains(got, want) || strings.ContainsAny(got, "\x1b\u009b\u202e") {
		o.tb.Errorf("%s printed %q, want %q and no control characters", args, got, want)
	}
}

// expectError waits for a command to exit with the code, and matches its error and hint against
// regular expressions. They are the last two lines of stderr, or its last JSON record.
func expectError(tb testing.TB, p *testenv.Program, code int, message, hint string) {
	tb.Helper()

	p.WaitExit(code, 2*testenv.Timeout)

	lines := strings.Split(strings.TrimSpace(p.Stderr()), "\n")
	var last struct{ Error, Hint string }
	if json.Unmarshal([]byte(lines[len(lines)-1]), &last) != nil {
		last.Error = lines[max(0, len(lines)-2)]
		last.Hint = lines[len(lines)-1]
	}
	if !regexp.MustCompile(message).MatchString(last.Error) {
		tb.Errorf("the error is %q, want one that matches %q", last.Error, message)
	}
	if last.Hint == "" || !regexp.MustCompile(hint).MatchString(last.Hint) {
		tb.Errorf("the hint is %q, want one that matches %q", last.Hint, hint)
	}
}

func expectContains(tb testing.TB, text string, wanted ...string) {
	tb.Helper()

	for _, want := range wanted {
		if !strings.Contains(text, want) {
			tb.Errorf("the output does not contain %q:\n%s", want, text)
		}
	}
}

var (
	// noLossClaims matches assurances that no command is in a position to give.
	noLossClaims = regexp.MustCompile(`(?i)(nothing|no event) (is |was )?lost`)

	// repairMessages matches the log lines that an undamaged installation never prints.
	repairMessages = regexp.MustCompile(`"msg":"(events are missing|the stream has lost its newest messages|` +
		`events lost|queued the undelivered rows|slot replaced)"`)
)

func expectNoOutput(tb testing.TB, p *testenv.Program, unwanted *regexp.Regexp) {
	tb.Helper()

	for _, line := range p.Lines() {
		if unwanted.MatchString(line) {
			tb.Errorf("unexpected output: %s", line)
		}
	}
}

func submatch(pattern *regexp.Regexp, text string) string {
	if match := pattern.FindStringSubmatch(text); match != nil {
		return match[1]
	}

	return ""
}

// recovered is the JSON output of recover.
type recovered struct {
	Queued int
	Slot   string
}

// expectRecover runs recover and checks its report.
func (o *outbox) expectRecover(want recovered, flags ...string) {
	o.tb.Helper()

	want.Slot = o.slot
	if got := documentOf[recovered](o, exitOK, append([]string{"recover"}, flags...)...); got != want {
		o.tb.Fatalf("recover %v: %+v, want %+v", flags, got, want)
	}
}

// replayed is the JSON output of replay.
type replayed struct{ Selected, Queued int }

// damageItem is an item of damage in the JSON output of accept, status and verify.
type damageItem struct {
	ID, Kind, Cause string
	Events          int
	EventIDs        []string `json:"event_ids"`
}

// damage returns what accept lists.
func (o *outbox) damage() []damageItem {
	o.tb.Helper()
	return documentOf[struct{ Damage []damageItem }](o, exitOK, "accept").Damage
}

// damageOf returns the only item that has a kind, such as "lost", or a cause, such as "gap".
func (o *outbox) damageOf(kindOrCause string) damageItem {
	o.tb.Helper()

	damage := o.damage()

	matches := slices.DeleteFunc(slices.Clone(damage), func(item damageItem) bool {
		return item.Kind != kindOrCause && item.Cause != kindOrCause
	})
	if len(matches) != 1 {
		o.tb.Fatalf("accept lists %+v, want one item for %q", damage, kindOrCause)
	}

	return matches[0]
}

// accept gives up the only item of a kind or cause, and returns it.
func (o *outbox) accept(kindOrCause string) damageItem {
	o.tb.Helper()
	return documentOf[struct{ Accepted damageItem }](o, exitOK, "accept", o.damageOf(kindOrCause).ID).Accepted
}

// expectAccept is accept, and checks how many events that has given up.
func (o *outbox) expectAccept(kindOrCause string, want int) {
	o.tb.Helper()

	if got := o.accept(kindOrCause); got.Events != want {
		o.tb.Fatalf("accept has given up %+v, want %d events", got, want)
	}
}

// acceptIncident accepts the open incident, and checks that everything is in order afterwards.
func (o *outbox) acceptIncident(f *forwarder, kind string) {
	o.tb.Helper()

	o.accept(kind)
	f.waitMetric(`outbox_cdc_incident_events{kind="`+kind+`"}`, 0)
	o.waitVerdict("delivering", exitOK)
	o.run("verify").WaitExit(exitOK, testenv.Timeout)
}

// acceptOrphans checks that exactly these events, if any, are an incident, and accepts it.
func (o *outbox) acceptOrphans(ids []string) {
	o.tb.Helper()

	if len(ids) > 0 {
		got := documentOf[incidentReport](o, exitOperator, "verify").Incidents
		if len(got) != 1 || got[0].Kind != "orphaned" {
			o.tb.Fatalf("verify reports the incidents %+v, want only orphaned events", got)
		}
		if !slices.Equal(got[0].EventIDs, ids) {
			o.tb.Fatalf("the incident names %s, want %s", summary(got[0].EventIDs), summary(ids))
		}

		o.succeed("accept", got[0].ID)
	}

	o.waitVerdict("delivering", exitOK)
}

// pruned is the JSON output of prune.
type pruned struct{ Deleted, Archived, Kept int }

// prune runs prune with a retention that every row exceeds.
func (o *outbox) prune(code int, flags ...string) pruned {
	o.tb.Helper()
	return documentOf[pruned](o, code, append([]string{"prune", "--retention", "1ms"}, flags...)...)
}

func (o *outbox) expectPrune(want pruned, flags ...string) {
	o.tb.Helper()

	if got := o.prune(0, flags...); got != want {
		o.tb.Fatalf("prune %v: %+v, want %+v", flags, got, want)
	}
}

// keepRowsAnHourSQL makes it no early deletion if the rows of the receipts are dropped with their table.
const keepRowsAnHourSQL = "UPDATE outbox_cdc.outbox_receipt SET stored_at = stored_at - interval '61 minutes'"

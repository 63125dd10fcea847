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
	ExitOK       = 0
	ExitFailed   = 1
	ExitUsage    = 2
	ExitOperator = 3
)

// Run starts a command, inserting this outbox's flags after the command's name.
func (o *Outbox) Run(args ...string) *testenv.Program {
	o.TB.Helper()

	words := 1
	if slices.Contains([]string{"dead-letter", "publication", "slot", "migrate"}, args[0]) {
		words = 2
	}

	flags := []string{
		"--database-url", o.ForwarderDatabaseURL,
		"--nats-url", o.ForwarderNATSURL,
		"--slot", o.Slot,
	}

	// All other commands have to load the definition.
	defines := args[0] == "setup" || slices.Contains(args, "--setup")
	if defines && !slices.Contains(args, "--update") {
		flags = append(flags, "--stream", o.Stream, "--table", o.Table, "--subject", o.Stream+".{aggregate_type}.{event_type}")
		flags = append(flags, o.Definition...)
	}

	args = slices.Concat(args[:words], flags, o.Flags, args[words:])
	return testenv.RunCommand(o.TB, testenv.Command{Path: testenv.Binary(o.TB), Args: args, Env: o.Env})
}

func (o *Outbox) Succeed(args ...string) {
	o.TB.Helper()
	o.Run(args...).WaitExit(0, testenv.Timeout)
}

// DocumentOf runs a command with --json, checks its exit code and returns the decoded output.
func DocumentOf[T any](o *Outbox, code int, args ...string) (document T) {
	o.TB.Helper()

	if !slices.Contains(args, "--json") {
		args = append(args, "--json")
	}
	p := o.Run(args...)
	p.WaitExit(code, 4*testenv.Timeout)

	if err := json.Unmarshal([]byte(p.Stdout()), &document); err != nil {
		o.TB.Fatalf("%v: %v in %q", args, err, p.Stdout())
	}
	return document
}

// RunBare starts a command that is given only the two URLs and, unless it is the default, the outbox's name.
func (o *Outbox) RunBare(args ...string) *testenv.Program {
	o.TB.Helper()

	env := []string{"DATABASE_URL=" + o.ForwarderDatabaseURL, "NATS_URL=" + o.ForwarderNATSURL}
	if o.Slot != "" && o.Slot != "outbox" {
		env = append(env, "OUTBOX_CDC_SLOT="+o.Slot)
	}

	return testenv.RunCommand(o.TB, testenv.Command{Path: testenv.Binary(o.TB), Args: args, Env: env})
}

// ExpectBare runs a bare command, and returns its standard output.
func (o *Outbox) ExpectBare(args ...string) string {
	o.TB.Helper()

	p := o.RunBare(args...)
	p.WaitExit(ExitOK, 2*testenv.Timeout)

	return p.Stdout()
}

// ExpectOutput runs a command that must succeed and print want.
func (o *Outbox) ExpectOutput(want string, args ...string) {
	o.TB.Helper()

	command := o.Run(args...)
	command.WaitExit(0, testenv.Timeout)

	if got := command.Stdout(); !strings.Contains(got, want) || strings.ContainsAny(got, "\x1b\u009b\u202e") {
		o.TB.Errorf("%s printed %q, want %q and no control characters", args, got, want)
	}
}

// ExpectError waits for a command to exit with the code, and matches its error and hint against
// regular expressions. They are the last two lines of stderr, or its last JSON record.
func ExpectError(tb testing.TB, p *testenv.Program, code int, message, hint string) {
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

func ExpectContains(tb testing.TB, text string, wanted ...string) {
	tb.Helper()

	for _, want := range wanted {
		if !strings.Contains(text, want) {
			tb.Errorf("the output does not contain %q:\n%s", want, text)
		}
	}
}

var (
	// NoLossClaims matches assurances that no command is in a position to give.
	NoLossClaims = regexp.MustCompile(`(?i)(nothing|no event) (is |was )?lost`)

	// RepairMessages matches the log lines that an undamaged installation never prints.
	RepairMessages = regexp.MustCompile(`"msg":"(events are missing|the stream has lost its newest messages|` +
		`events lost|queued the undelivered rows|slot replaced)"`)
)

func ExpectNoOutput(tb testing.TB, p *testenv.Program, unwanted *regexp.Regexp) {
	tb.Helper()

	for _, line := range p.Lines() {
		if unwanted.MatchString(line) {
			tb.Errorf("unexpected output: %s", line)
		}
	}
}

func Submatch(pattern *regexp.Regexp, text string) string {
	if match := pattern.FindStringSubmatch(text); match != nil {
		return match[1]
	}

	return ""
}

// Recovered is the JSON output of recover.
type Recovered struct {
	Queued int
	Slot   string
}

// ExpectRecover runs recover and checks its report.
func (o *Outbox) ExpectRecover(want Recovered, flags ...string) {
	o.TB.Helper()

	want.Slot = o.Slot
	if got := DocumentOf[Recovered](o, ExitOK, append([]string{"recover"}, flags...)...); got != want {
		o.TB.Fatalf("recover %v: %+v, want %+v", flags, got, want)
	}
}

// Replayed is the JSON output of replay.
type Replayed struct{ Selected, Queued int }

// DamageItem is an item of damage in the JSON output of accept, status and verify.
type DamageItem struct {
	ID, Kind, Cause string
	Events          int
	EventIDs        []string `json:"event_ids"`
}

// Damage returns what accept lists.
func (o *Outbox) Damage() []DamageItem {
	o.TB.Helper()
	return DocumentOf[struct{ Damage []DamageItem }](o, ExitOK, "accept").Damage
}

// DamageOf returns the only item that has a kind, such as "lost", or a cause, such as "gap".
func (o *Outbox) DamageOf(kindOrCause string) DamageItem {
	o.TB.Helper()

	damage := o.Damage()

	matches := slices.DeleteFunc(slices.Clone(damage), func(item DamageItem) bool {
		return item.Kind != kindOrCause && item.Cause != kindOrCause
	})
	if len(matches) != 1 {
		o.TB.Fatalf("accept lists %+v, want one item for %q", damage, kindOrCause)
	}

	return matches[0]
}

// Accept gives up the only item of a kind or cause, and returns it.
func (o *Outbox) Accept(kindOrCause string) DamageItem {
	o.TB.Helper()
	return DocumentOf[struct{ Accepted DamageItem }](o, ExitOK, "accept", o.DamageOf(kindOrCause).ID).Accepted
}

// ExpectAccept is accept, and checks how many events that has given up.
func (o *Outbox) ExpectAccept(kindOrCause string, want int) {
	o.TB.Helper()

	if got := o.Accept(kindOrCause); got.Events != want {
		o.TB.Fatalf("accept has given up %+v, want %d events", got, want)
	}
}

// AcceptIncident accepts the open incident, and checks that everything is in order afterwards.
func (o *Outbox) AcceptIncident(f *Forwarder, kind string) {
	o.TB.Helper()

	o.Accept(kind)
	f.WaitMetric(`outbox_cdc_incident_events{kind="`+kind+`"}`, 0)
	o.WaitVerdict("delivering", ExitOK)
	o.Run("verify").WaitExit(ExitOK, testenv.Timeout)
}

// AcceptOrphans checks that exactly these events, if any, are an incident, and accepts it.
func (o *Outbox) AcceptOrphans(ids []string) {
	o.TB.Helper()

	if len(ids) > 0 {
		got := DocumentOf[IncidentReport](o, ExitOperator, "verify").Incidents
		if len(got) != 1 || got[0].Kind != "orphaned" {
			o.TB.Fatalf("verify reports the incidents %+v, want only orphaned events", got)
		}
		if !slices.Equal(got[0].EventIDs, ids) {
			o.TB.Fatalf("the incident names %s, want %s", Summary(got[0].EventIDs), Summary(ids))
		}

		o.Succeed("accept", got[0].ID)
	}

	o.WaitVerdict("delivering", ExitOK)
}

// Pruned is the JSON output of prune.
type Pruned struct{ Deleted, Archived, Kept int }

// Prune runs prune with a retention that every row exceeds.
func (o *Outbox) Prune(code int, flags ...string) Pruned {
	o.TB.Helper()
	return DocumentOf[Pruned](o, code, append([]string{"prune", "--retention", "1ms"}, flags...)...)
}

func (o *Outbox) ExpectPrune(want Pruned, flags ...string) {
	o.TB.Helper()

	if got := o.Prune(0, flags...); got != want {
		o.TB.Fatalf("prune %v: %+v, want %+v", flags, got, want)
	}
}

// KeepRowsAnHourSQL makes it no early deletion if the rows of the receipts are dropped with their table.
const KeepRowsAnHourSQL = "UPDATE outbox_cdc.outbox_receipt SET stored_at = stored_at - interval '61 minutes'"

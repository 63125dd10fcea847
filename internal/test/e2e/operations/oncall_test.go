//go:build soak

package operations

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/devstack"
	"github.com/outbox-cdc/outbox-cdc/internal/status"
	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

const (
	// maxHints is how many steps it may take to get from any round to green. Lost and orphaned events take one each.
	maxHints = 6

	// maxHintsForTableAndStream applies if both have been replaced in one round, because status shows one at a time.
	maxHintsForTableAndStream = 8

	// patience is how long someone on call waits for a step to take effect, or for a transient failure to pass.
	patience = 30 * time.Second
)

// followHints does what someone on call would, who knows only what status prints. Once that is green, it
// asks the oracle.
func (s *site) followHints(p *pipeline) {
	s.t.Helper()

	hintLimit := maxHints
	if s.thisRound.replacedTable != "" && s.thisRound.isStreamDeleted {
		hintLimit = maxHintsForTableAndStream
	}

	var followed []observation

	for {
		current, isDelivered := p.observe(followed)
		if isDelivered {
			p.startForwarders()
			return
		}

		verdict := current.document.Verdict
		s.note("  %s: %s: %s", p.Slot, verdict.Code, current.document.Reason)

		if len(followed) == hintLimit {
			s.failf("outbox %s is not green after %d hints", p.Slot, hintLimit)
		}
		if n := len(followed); n >= 2 && current.repeats(followed[n-1]) && current.repeats(followed[n-2]) {
			s.failf("the hint for outbox %s has been followed twice without effect", p.Slot)
		}
		if verdict.Next == nil {
			s.failf("outbox %s is not delivering, and status has no next step", p.Slot)
		}

		if verdict.Code == "dead-letters" {
			p.correctPoison()
		}

		p.follow(verdict.Next.Command)
		followed = append(followed, current)
	}
}

// followHintOfVerify restores the events of deleted messages. The oracle later checks that none is left out.
func (p *pipeline) followHintOfVerify() {
	p.TB.Helper()

	result := p.try("outbox-cdc verify --slot " + p.Slot)

	_, hint, _ := strings.Cut(result.stderr, "hint: ")
	if result.exitCode != e2e.ExitOperator || !strings.HasPrefix(hint, "outbox-cdc replay ") {
		p.site.failf("verify does not offer to restore the deleted messages of outbox %s", p.Slot)
	}

	for _, entry := range p.entries() {
		if slices.Contains(strings.Fields(hint), entry.id) {
			entry.isReplayed = true
		}
	}

	p.follow(strings.TrimSpace(hint))
}

// correctPoison shrinks the rows that are too large, and discards the dead letters that have no row to correct.
func (p *pipeline) correctPoison() {
	p.TB.Helper()

	const shrinkSQL = `UPDATE %s SET %s = %[2]s - 'padding' WHERE %[2]s ->> 'padding' <> ''`

	p.Exec(fmt.Sprintf(shrinkSQL, p.Table, p.payloadColumn))

	var listed e2e.DeadLetters
	p.parse(p.shell("outbox-cdc dead-letter list --json --slot "+p.Slot), &listed)

	for _, letter := range listed.DeadLetters {
		// A serial ID is given up together with its table, so such a dead letter could be any of the events.
		isOfFormerTable := letter.EventID == ""

		beyondRepair := slices.DeleteFunc(p.entries(), func(e *journalEntry) bool {
			isCandidate := isOfFormerTable || e.id == letter.EventID

			return !isCandidate || !e.isPoison || !e.isRowDeleted
		})

		switch {
		case isOfFormerTable:
			p.discard(fmt.Sprint("--number ", letter.ID), beyondRepair)
		case len(beyondRepair) > 0:
			p.discard("--event-id "+letter.EventID, beyondRepair)
		}
	}
}

// discard gives up the events if the command succeeds for the selected dead letter.
func (p *pipeline) discard(selection string, entries []*journalEntry) {
	if result := p.try("outbox-cdc dead-letter discard --yes " + selection + " --slot " + p.Slot); result.exitCode != e2e.ExitOK {
		return
	}

	for _, entry := range entries {
		entry.mayBeAbsent = byDiscard
	}
}

// observation is one result of status --json.
type observation struct {
	exitCode int
	document status.Document
}

// repeats reports whether status still says the same.
func (o observation) repeats(previous observation) bool {
	now := o.document.Verdict
	before := previous.document.Verdict

	return now.Code == before.Code && now.Next != nil && before.Next != nil && *now.Next == *before.Next
}

// observe runs status until the oracle has confirmed a green one, or there is something to do. That is so if the
// verdict needs an operator and has not been acted on, or if it has outlasted the patience. One that has been acted on
// may be the report of a forwarder that has yet to try again.
func (p *pipeline) observe(followed []observation) (current observation, isDelivered bool) {
	p.TB.Helper()

	const interval = time.Second

	for deadline := time.Now().Add(patience); ; e2e.Pause(p.TB.Context(), interval) {
		current = p.readStatus()

		if current.exitCode == e2e.ExitOK {
			if current, isDelivered = p.confirmGreen(); isDelivered {
				return current, true
			}
		}

		needsOperator := current.exitCode == e2e.ExitOperator && !slices.ContainsFunc(followed, current.repeats)
		needsForwarder := current.document.Verdict.Code == "no-forwarder" && !p.isForwarderRunning()

		if needsOperator || needsForwarder || time.Now().After(deadline) {
			return current, false
		}
	}
}

// glance asks the oracle if status happens to be green, and reacts to nothing.
func (p *pipeline) glance() {
	p.TB.Helper()

	if p.readStatus().exitCode == e2e.ExitOK {
		p.confirmGreen()
	}
}

// confirmGreen runs wait, and asks the oracle if that succeeds and status is still green.
func (p *pipeline) confirmGreen() (current observation, isDelivered bool) {
	p.TB.Helper()

	p.resolveDoubts()

	entries := p.entries()
	waited := p.shell("outbox-cdc wait --timeout 20s --slot " + p.Slot)
	current = p.readStatus()

	if waited.exitCode != e2e.ExitOK {
		p.site.note("  %s: wait exits with %d: %s", p.Slot, waited.exitCode, waited.summary())
	}

	if waited.exitCode != e2e.ExitOK || current.exitCode != e2e.ExitOK {
		return current, false
	}

	p.site.note("  %s: %s", p.Slot, current.document.Verdict.Code)
	p.expectDelivered(entries)

	return current, true
}

func (p *pipeline) readStatus() observation {
	p.TB.Helper()

	result := p.shell("outbox-cdc status --json --slot " + p.Slot)
	current := observation{exitCode: result.exitCode}

	p.parse(result, &current.document)
	p.readReports(current.document)

	return current
}

func (p *pipeline) isForwarderRunning() bool {
	for _, f := range p.forwarders {
		if !f.Exited() {
			return true
		}
	}

	return false
}

var (
	startCommand = regexp.MustCompile(`^outbox-cdc start( --slot \w+)?( #.*)?$`)
	shellCommand = regexp.MustCompile(`^(outbox-cdc|pg_isready) `)
	sqlStatement = regexp.MustCompile(`^(ALTER|CREATE|GRANT|SELECT) `)
	namedRunbook = regexp.MustCompile(`"([^"]+)" in docs/([\w/-]+)\.md`)
)

// follow takes a next step as it is printed.
func (p *pipeline) follow(step string) {
	p.TB.Helper()

	p.site.note("  hint: %s", step)

	switch {
	case startCommand.MatchString(step):
		p.startForwarders()

	case shellCommand.MatchString(step):
		// A command that refuses may name a runbook too.
		if result := p.try(step); result.exitCode == e2e.ExitOperator && namedRunbook.MatchString(result.stderr) {
			p.followRunbook(result.stderr)
		}

	case sqlStatement.MatchString(step):
		p.Exec(step)

	case namedRunbook.MatchString(step):
		p.followRunbook(step)

	case p.site.thisRound.replacedTable != "" && strings.Contains(step, "give its name to the one that has replaced it"):
		// The new table was renamed before it was ever published, so only the operator knows its name.
		p.site.renameTableTo(strings.TrimPrefix(p.site.thisRound.replacedTable, "public."))

	default:
		// None of the operations should leave a decision to the operator.
		p.site.failf("the hint is a sentence that names no runbook: %s", step)
	}
}

// runbookPreparations are the steps that a runbook gives in prose, before its code blocks.
var runbookPreparations = map[string]func(*site){
	"The database was restored from a backup": func(s *site) {
		e2e.StopServer(s.t, s.Primary, devstack.StopFast)
		e2e.StartInRecovery(s.t, s.Primary, "")
	},
}

// followRunbook runs the code blocks of the section that a hint names, for this outbox.
func (p *pipeline) followRunbook(hint string) {
	p.TB.Helper()

	name := namedRunbook.FindStringSubmatch(hint)
	title := name[1]
	page := name[2]

	p.site.note("  runbook: %s", title)

	p.site.producer.paused(func() {
		if prepare := runbookPreparations[title]; prepare != nil {
			prepare(p.site)
		}
	})

	for _, block := range e2e.ReadCodeBlocks(p.TB, page, title) {
		for line := range strings.Lines(block.Code) {
			p.followRunbookLine(block.Language, strings.TrimSpace(line))
		}
	}
}

func (p *pipeline) followRunbookLine(language, line string) {
	p.TB.Helper()

	if language == "sql" {
		testenv.Exec(p.TB, p.site.Primary.URL("postgres"), strings.ReplaceAll(line, "'outbox'", "'"+p.Slot+"'"))

		return
	}

	// The next command may close an incident that the oracle has yet to see.
	p.readStatus()
	p.startForwarders()

	commandLine, _, _ := strings.Cut(line, "#")
	p.try(commandLine + " --slot " + p.Slot)
}

// try runs a command that may be refused, and notes its result. Whether it has helped is for status to say.
func (p *pipeline) try(commandLine string) shellResult {
	p.TB.Helper()

	result := p.shell(commandLine)
	p.site.note("    $ %s: exit %d: %s", commandLine, result.exitCode, result.summary())

	if strings.HasPrefix(commandLine, "outbox-cdc accept ") {
		p.readAccepted(result.stdout)
	}

	return result
}

type shellResult struct {
	exitCode int
	stdout   string
	stderr   string
}

// summary returns the output on one line.
func (r shellResult) summary() string {
	const maxLength = 500

	text := strings.Join(strings.Fields(r.stdout+" "+r.stderr), " ")
	if len(text) > maxLength {
		return "..." + text[len(text)-maxLength:]
	}

	return text
}

// shell runs a command line with nothing but the two URLs in its environment.
func (p *pipeline) shell(commandLine string) shellResult {
	p.TB.Helper()

	var stdout, stderr bytes.Buffer

	cmd := exec.CommandContext(testenv.Context(p.TB, 4*testenv.Timeout), "bash", "-c", "exec "+commandLine)
	cmd.Stdout = &stdout
	cmd.Stderr = &stderr
	cmd.Env = append(testenv.CleanEnv(),
		"PATH="+filepath.Dir(testenv.Binary(p.TB))+":"+os.Getenv("PATH"),
		"DATABASE_URL="+p.ForwarderDatabaseURL,
		"NATS_URL="+p.NATSURL,
	)

	err := cmd.Run()
	if exit, hasRun := errors.AsType[*exec.ExitError](err); err != nil && (!hasRun || !exit.Exited()) {
		p.site.failf("%s: %v: %s", commandLine, err, &stderr)
	}

	return shellResult{exitCode: cmd.ProcessState.ExitCode(), stdout: stdout.String(), stderr: stderr.String()}
}

func (p *pipeline) parse(result shellResult, document any) {
	p.TB.Helper()

	if err := json.Unmarshal([]byte(result.stdout), document); err != nil {
		p.site.failf("a command has exited with %d, and printed no JSON: %s", result.exitCode, result.summary())
	}
}

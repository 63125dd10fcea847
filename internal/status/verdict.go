package status

import (
	"cmp"
	"fmt"
	"math"
	"net"
	"slices"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"

	"github.com/dustin/go-humanize"
	"github.com/dustin/go-humanize/english"

	"github.com/outbox-cdc/outbox-cdc/internal/check"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/forwarder"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/receipt"
)

const (
	behindAfter = 2 * time.Second // an event that waits for longer is a backlog
	codeAtRisk  = "slot-unreserved"

	atPostgres, atForwarder, atNATS = 0, 1, 2 // in Document.Way
)

// Fault returns what a person must fix (exit code 3), a transient error while events wait and are not delivered, or nil.
func (d *Document) Fault() error {
	hint := value(d.Verdict.Next).Command
	switch why := d.problem(); {
	case why != nil && why.Class != fault.Transient:
		return why
	case d.warning() != nil:
		return d.warning()
	case d.Delivering || d.isNothingWaiting():
		return nil
	}
	return fault.NewTransient("not delivering: "+d.Reason, hint, nil)
}

func (d *Document) isNothingWaiting() bool {
	awaitsRestore := d.receipts.restoring || d.receipts.comparison.Outcome != receipt.Intact

	return !awaitsRestore && d.WaitingEvents != nil && *d.WaitingEvents == 0
}

// isWarning reports whether a finding requires an operator although delivery continues.
func (d *Document) isWarning(f check.Finding) bool {
	switch f.Code {
	case fault.CodeGap, codeAtRisk:
		return true
	case fault.CodeReceiptPrivileges:
		return d.Leader != nil
	default:
		return false
	}
}

// problem returns why nothing is delivered, or nil. A forwarder knows that better than a look from outside.
func (d *Document) problem() *fault.Error {
	if d.Process != nil {
		return d.Process.Forwarder.Fault
	}
	stopping := slices.DeleteFunc(slices.Clone(d.findings), d.isWarning)
	if err := cmp.Or(d.postgresErr, d.otherTable(), stopping.Fault(), d.leaderFailure(), d.natsErr, d.receipts.comparison.Err()); err != nil {
		return fault.Classify(err)
	}
	return nil
}

// warning returns what needs a person although it stops no delivery, or nil.
func (d *Document) warning() *fault.Error {
	for _, f := range d.findings {
		if d.isWarning(f) {
			return fault.NewOperator(f.Code, f.Message, f.Fix, nil)
		}
	}
	if d.receipts.failure != "" {
		return fault.NewOperator(codeReceiptsFailing, "receipts cannot be written: "+d.receipts.failure, "outbox-cdc check", nil)
	}
	if d.receipts.auditFailure != "" {
		return fault.NewOperator(codeAuditFailing, "the audit cannot run: "+d.receipts.auditFailure, "outbox-cdc check", nil)
	}
	return nil
}

// stalled reports whether events wait and none arrives.
func (d *Document) stalled() bool {
	const uncountedLag = 16 << 20 // bytes: a slot that is so far behind may hold too many events to count
	waits := value(d.OldestSeconds) > rateWindow.Seconds() ||
		d.Process == nil && d.WaitingEvents == nil && value(d.Slot.LagBytes) > uncountedLag
	silence := min(d.At.Sub(value(d.Process).Forwarder.Events[0].StoredAt), d.At.Sub(value(d.LastEvent).StoredAt))
	return waits && value(d.EventsPerSecond) == 0 && silence > rateWindow
}

// decide sets state, verdict and the notes of the way.
func (d *Document) decide() {
	p, why := value(d.Process), d.problem()
	stalled := d.stalled()
	otherLeads := d.Process != nil && d.Leader != nil && !p.Leads
	d.State, d.Verdict.Since = "stopped", d.leaderSince
	if d.Delivering = d.Leader != nil && !stalled && (why == nil || otherLeads); d.Delivering {
		d.State = "streaming"
	} else if d.Verdict.Since = nil; d.OldestSeconds != nil {
		d.Verdict.Since = new(d.At.Add(-time.Duration(*d.OldestSeconds * float64(time.Second))))
	}
	if d.Process != nil {
		d.Verdict.Since = &p.Forwarder.Since
	}
	d.describeWay()
	switch state := p.Forwarder.State; {
	case why != nil && d.Delivering:
		d.Reason = why.Error()
		d.say("standby-unfit", late, "This standby could not take over.", sentences(d.Reason)+" "+*d.Leader+" holds the slot.")
		d.Verdict.Next = &Next{"Run this on " + p.Host + ":", cmp.Or(why.Hint, "outbox-cdc check")}
	case why != nil:
		d.sayProblem(why)
	case state == forwarder.Connecting || state == forwarder.Draining || state == forwarder.Stopped:
		d.say(string(state), quiet, sentences(string(state)), sentences(p.Forwarder.Effect))
	case d.warning() != nil:
		d.sayWarning(d.warning())
	case d.Leader == nil && d.Process == nil:
		d.Reason = d.withLeaderReason("no forwarder holds the slot")
		d.say("no-forwarder", broken, sentences(d.Reason, d.waiting()), d.kept())
		d.Verdict.Next = &Next{"Start one. If one runs, its log says why it does not lead:", "outbox-cdc start"}
		d.Way[atForwarder].Level = broken
	case stalled:
		d.Reason = d.withLeaderReason("the leader holds the slot, but nothing arrives")
		d.say("stalled", broken, sentences(d.Reason, d.waiting()), d.kept())
		d.Verdict.Next = &Next{"The leader's log says why. To look at both servers:", "outbox-cdc check"}
		d.Way[atForwarder].Level = broken
	case state == forwarder.Standby:
		d.say("standby", quiet, "Standing by. "+cmp.Or(value(d.Leader), "The leader")+" is delivering.", sentences(p.Forwarder.Effect))
	default:
		d.sayDelivering(p.Forwarder)
	}
}

func (d *Document) say(code, level, headline, detail string) {
	d.Verdict = Verdict{Code: code, Level: level, Headline: headline, Detail: detail, Since: d.Verdict.Since}
}

func (d *Document) sayProblem(why *fault.Error) {
	d.Reason = why.Error()
	at, next := atPostgres, Next{"The next step:", cmp.Or(why.Hint, "outbox-cdc check")}
	if strings.HasPrefix(string(why.Code), "nats-") || strings.HasPrefix(string(why.Code), "stream-") {
		at = atNATS
	} else if why.Code == "poison" {
		at = atForwarder
	}
	const askYourself = "Is it the server or the network? See whether it answers you:"
	switch {
	case why.Code == codeOtherTable:
		d.say(string(why.Code), late, "This slot belongs to another table.", sentences(d.Reason))
	case why.Code == fault.CodeStreamRolledBack:
		d.say(string(why.Code), broken, "The stream has lost acknowledged messages.",
			"A running forwarder republishes them automatically, as far as their rows still exist.")
		next = Next{"If no forwarder is running, start one:", "outbox-cdc start"}
	case why.Code == fault.CodeStreamRecreated:
		d.say(string(why.Code), broken, "Delivery has stopped: the stream was recreated.", sentences(d.Reason))
		next.Text = "To refill the stream from the table:"
	case why.Code == fault.CodeNATSUnreachable:
		d.say("nats-away", broken, sentences("NATS does not answer", d.waiting()), d.kept()+" They go out in order as soon as NATS is back.")
		next = Next{askYourself, "nats server check connection --server " + d.Way[at].Place}
	case why.Class == fault.Transient && at == atPostgres && !fault.NeedsRecover(why) && postgresAway(why):
		d.say("postgres-away", broken, "PostgreSQL does not answer. No events arrive.",
			"Delivery resumes when PostgreSQL is reachable again.")
		host, port, _ := net.SplitHostPort(d.Way[at].Place) // we have joined them
		next = Next{askYourself, cmp.Or(why.Hint, "pg_isready -h "+host+" -p "+port)}
	case fault.NeedsRecover(why):
		if d.State = "slot-lost"; why.Code == "slot-missing" {
			d.State = string(why.Code)
		}
		d.say(d.State, broken, "Delivery has stopped: the slot is "+strings.TrimPrefix(d.State, "slot-")+".",
			"Undelivered events can be recovered only if their rows are still in the table.")
		next.Text = "Replace the slot and publish every row that has no receipt:"
	default:
		if strings.HasSuffix(string(why.Code), "-missing") {
			d.State = "not-set-up"
		}
		d.say(string(why.Code), broken, sentences("Delivery has stopped", d.waiting()), sentences(d.Reason))
	}
	d.Verdict.Next = &next
	d.Way[at].Level, d.Way[at].Note = broken, sentences(d.Reason)
	if strings.HasSuffix(d.Verdict.Code, "-away") { // the cause is at the end
		parts := strings.Split(d.Reason, ": ")
		d.Way[at].Note = sentences(parts[len(parts)-1])
	}
}

// postgresAway reports whether PostgreSQL gave no answer, or one about the connection (class 08) or a restart (class 57).
func postgresAway(err error) bool {
	state := pg.SQLState(err)
	return state == "" || strings.HasPrefix(state, "08") || strings.HasPrefix(state, "57")
}

func (d *Document) sayWarning(why *fault.Error) {
	d.Reason = why.Error()
	switch why.Code {
	case codeAtRisk:
		d.say(string(why.Code), broken, "The slot is about to be lost.", sentences(d.Reason))
	case codeAuditFailing:
		d.say(string(why.Code), broken, "A gap would not be detected.", sentences(d.Reason))
	case fault.CodeGap:
		d.say(string(why.Code), broken, "Some rows have not been delivered.", sentences(d.Reason))
	default:
		d.say(codeReceiptsFailing, broken, "Receipts cannot be written, so the slot retains WAL.", sentences(d.Reason))
	}
	d.Verdict.Since, d.Verdict.Next, d.Way[atPostgres].Level = nil, &Next{"The next step:", why.Hint}, late
}

func (d *Document) sayDelivering(s forwarder.Status) {
	speed, detail := "Delivering", "PostgreSQL and NATS answer, and the next event goes out at once."
	if rate := value(d.EventsPerSecond); rate > 0 {
		speed += " " + Rate(rate)
		if s.Published > 0 {
			speed += ", " + Span(s.Events[0].DelaySeconds) + " behind"
		}
	}
	if len(s.Earlier) > 0 && s.Earlier[0].Fault != nil { // whoever opens the page after an alarm asks this first
		detail = "Before that, delivery had stopped for " + Span(s.Since.Sub(s.Earlier[0].Since).Seconds()) + ". " + sentences(s.Effect)
	}
	switch {
	case d.receipts.restoring:
		d.say("restoring", late, "Republishing events that the stream has lost.", sentences(speed, "Newer events follow afterwards"))
	case value(d.OldestSeconds) > behindAfter.Seconds():
		headline := strings.TrimSuffix("Catching up: "+d.waiting(), ": ")
		if d.CatchUpSeconds != nil {
			headline += ", done in about " + Span(math.Ceil(*d.CatchUpSeconds/10)*10)
		}
		d.say("catching-up", late, headline+".", sentences(speed))
	case d.Stream.discardsAll:
		d.say("no-consumer", late, sentences(speed+", but the stream discards every event"), "It has interest retention and no consumer.")
		d.Verdict.Next = &Next{"Create a consumer:", "nats consumer add " + d.Stream.Name}
	case len(d.letters) > 0:
		d.say("dead-letters", late, sentences(speed, events(*d.DeadLetters)+" could not be sent"),
			"Such events are kept: outbox-cdc dead-letter list has the reasons. All others pass.")
		d.Verdict.Next = &Next{"When the reasons are fixed, send them again:", "outbox-cdc dead-letter retry --all"}
	case d.WaitingEvents == nil:
		d.say("delivering", ok, speed+".", "How many events wait is not known.")
	default:
		d.say("delivering", ok, speed+". Nothing is waiting.", detail)
	}
}

// describeWay says what is known of each stop. The verdict marks the one that is broken.
func (d *Document) describeWay() {
	postgres, process, stream := &d.Way[atPostgres], &d.Way[atForwarder], &d.Way[atNATS]
	for i := range d.Way {
		d.Way[i].Level, d.Way[i].Note = quiet, "Not known."
	}
	if d.Slot.Exists {
		postgres.Level, postgres.Note = ok, sentences(cmp.Or(d.waiting(), "It answers"))
	}
	if d.Stream.Messages != nil {
		stream.Level, stream.Note = ok, events(int64(*d.Stream.Messages))+" in "+d.Stream.Name+"."
	}
	process.Place, process.Note = cmp.Or(value(d.Leader), value(d.Process).Host), "Delivers nothing."
	if d.Delivering {
		process.Level, process.Note = ok, "Leads, without a standby."
		if n := len(d.Standbys); n > 0 {
			process.Note = "Leads, " + english.Plural(n, "standby is", "standbys are") + " ready."
		}
	}
}

// waiting says how many events wait. It is empty if that is not known. Events that are on their way do not wait.
func (d *Document) waiting() string {
	switch n := value(d.WaitingEvents); {
	case d.receipts.restoring:
		return "events that the stream has lost are waiting to be republished"
	case d.WaitingEvents == nil:
		return ""
	case n == 0 || d.Delivering && value(d.OldestSeconds) <= behindAfter.Seconds():
		return "nothing is waiting"
	case d.WaitingMore:
		return "at least " + events(n) + " wait"
	default:
		return events(n) + english.PluralWord(int(n), " waits", " wait")
	}
}

func (d *Document) kept() string {
	if why := d.warning(); why != nil {
		return sentences(why.Error())
	}
	if room := value(d.Slot.SafeWALSize); room > 0 {
		return "The slot retains new events, with room for another " + humanize.IBytes(uint64(room)) + " of WAL."
	}
	return "The slot retains new events."
}

func events(n int64) string {
	return humanize.Comma(n) + english.PluralWord(int(n), " event", " events")
}

// sentences makes a sentence of each text that is not empty.
func sentences(texts ...string) (all string) {
	for _, text := range texts {
		if first, size := utf8.DecodeRuneInString(text); size > 0 {
			all += " " + string(unicode.ToUpper(first)) + text[size:] + "."
		}
	}
	return strings.TrimSpace(all)
}

// Rate returns events a second in words.
func Rate(perSecond float64) string {
	if perSecond < 10 {
		return fmt.Sprintf("%.2g events/s", perSecond)
	}
	return humanize.Comma(int64(math.Round(perSecond))) + " events/s"
}

// Span returns a duration in words, without digits that only flicker.
func Span(seconds float64) string {
	switch {
	case seconds < 1:
		return fmt.Sprintf("%.0f ms", math.Ceil(seconds*1000))
	case seconds < 120:
		return fmt.Sprintf("%.0f s", seconds)
	case seconds < 7200:
		return fmt.Sprintf("%.0f min", seconds/60)
	}
	return fmt.Sprintf("%.0f h", seconds/3600)
}

package status

import (
	"cmp"
	"math"
	"net"
	"strings"

	"github.com/dustin/go-humanize"
	"github.com/dustin/go-humanize/english"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/forwarder"
)

const (
	nextStepText  = "Next step:"
	probeText     = "Check whether the server is reachable from your machine:"
	notDelivering = "Not delivering."
)

// Summary returns the verdict's headline for plain text. No color signals an outage there, so
// during one the summary always begins with "Not delivering."
func (d *Document) Summary() string {
	if d.Delivering {
		return d.Verdict.Headline
	}

	rest := strings.TrimSpace(strings.TrimPrefix(d.Verdict.Headline, notDelivering))

	return strings.TrimSpace(notDelivering + " " + rest)
}

func (d *Document) failureVerdict(failure *fault.Error) Verdict {
	v := Verdict{
		Code:     string(failure.Code),
		Level:    levelCritical,
		Headline: sentences("Not delivering", d.describeBacklog()),
		Detail:   sentences(failure.Error()),
		Next:     &NextStep{Text: nextStepText, Command: cmp.Or(failure.Hint, d.outbox.Command("check"))},
	}

	switch {
	case failure.Code == fault.CodeStreamRolledBack:
		v.Headline = "The stream has lost acknowledged messages."
		v.Detail = "A running forwarder republishes them automatically, provided that their rows still exist."
		v.Next = &NextStep{Text: "If no forwarder is running, start one:", Command: d.outbox.Command("start")}

	case failure.Code == fault.CodeStreamRecreated:
		v.Headline = notDelivering + " The stream was recreated."
		v.Next.Text = "To refill the stream from the table:"

	case failure.Code == fault.CodeNATSUnreachable:
		v.Headline = sentences("NATS is unreachable", d.describeBacklog())
		v.Detail = d.describeRetention() + " Delivery resumes, in order, when NATS is reachable again."
		v.Next = &NextStep{
			Text:    probeText,
			Command: "nats server check connection --server " + d.Pipeline[stageStream].Address,
		}

		// The hint is only a possible cause: behind a proxy, an outage also looks like a failed handshake.
		if failure.Hint != "" {
			v.Next.Command += " # " + failure.Hint
		}

	case isPostgresUnreachable(failure):
		host, port, _ := net.SplitHostPort(d.Pipeline[stagePostgres].Address) // The Reader joined them.

		v.Code = "postgres-unreachable"
		v.Headline = "PostgreSQL is unreachable."
		v.Detail = "Delivery resumes when PostgreSQL is reachable again."
		if failure.Hint == "" {
			v.Next = &NextStep{Text: probeText, Command: "pg_isready -h " + host + " -p " + port}
		}

	case failure.Code.NeedsRecover():
		v.Code = d.State
		v.Headline = notDelivering + " The slot is lost."
		if d.State == stateSlotMissing {
			v.Headline = notDelivering + " The slot is missing."
		}
		v.Detail = "Undelivered events can be recovered only if their rows are still in the table."
		v.Next.Text = "Replace the slot and publish every row that has no receipt:"
	}

	return v
}

func (d *Document) riskVerdict(risk *fault.Error) Verdict {
	v := Verdict{
		Code:   string(risk.Code),
		Level:  levelCritical,
		Detail: sentences(risk.Error()),
		Next:   &NextStep{Text: nextStepText, Command: risk.Hint},
	}

	switch risk.Code {
	case fault.CodeSlotUnreserved:
		v.Headline = "The slot is about to be lost."
	case fault.CodeAuditFailing:
		v.Headline = "A gap would not be detected."
	case fault.CodeIncident:
		v.Headline = "Events have been lost or orphaned."
		v.Next.Text = "Once you have dealt with the consequences:"
		v.Next.Command = d.outbox.Command("recover --accept --yes")
	case fault.CodeGap:
		v.Headline = "Some rows have not been delivered."
	default:
		v.Code = string(fault.CodeReceiptsFailing)
		v.Headline = "Receipts cannot be written, so the slot retains WAL."
	}

	return v
}

func (d *Document) standbyNotReadyVerdict(failure *fault.Error) Verdict {
	return Verdict{
		Code:     "standby-not-ready",
		Level:    levelWarning,
		Headline: "This standby is not ready to take over.",
		Detail:   sentences(failure.Error()) + " " + *d.Leader + " holds the slot.",
		Next: &NextStep{
			Text:    "Run this on " + d.Process.Host + ":",
			Command: cmp.Or(failure.Hint, d.outbox.Command("check")),
		},
	}
}

func (d *Document) noForwarderVerdict() Verdict {
	return Verdict{
		Code:     "no-forwarder",
		Level:    levelCritical,
		Headline: sentences(d.Reason, d.describeBacklog()),
		Detail:   d.describeRetention(),
		Next: &NextStep{
			Text:    "If a forwarder is running, check its log. Otherwise, start one:",
			Command: d.outbox.Command("start"),
		},
	}
}

func (d *Document) stalledVerdict() Verdict {
	return Verdict{
		Code:     "stalled",
		Level:    levelCritical,
		Headline: sentences(d.Reason, d.describeBacklog()),
		Detail:   d.describeRetention(),
		Next: &NextStep{
			Text:    "See the leader's log for the cause, or check both servers:",
			Command: d.outbox.Command("check"),
		},
	}
}

// neutralVerdict describes a forwarder that is healthy but not streaming.
func neutralVerdict(local forwarder.Status, headline string) Verdict {
	return Verdict{
		Code:     string(local.State),
		Level:    levelNeutral,
		Headline: headline,
		Detail:   sentences(local.Effect),
	}
}

// deliveringVerdict describes an outbox whose leader is streaming. Outside a forwarder, local is
// the zero value.
func (d *Document) deliveringVerdict(local forwarder.Status) Verdict {
	throughput := d.describeThroughput(local)

	switch {
	case orZero(d.OwedEvents) > 0:
		return Verdict{
			Code:     "restoring",
			Level:    levelWarning,
			Headline: "Republishing " + d.describeDebt() + ".",
			Detail:   sentences(throughput, "Newer events follow afterwards"),
		}
	case d.hasBacklog():
		return Verdict{
			Code:     "catching-up",
			Level:    levelWarning,
			Headline: d.describeCatchUp(),
			Detail:   sentences(throughput),
		}
	case d.Stream.discardsAll:
		return Verdict{
			Code:     "no-consumer",
			Level:    levelWarning,
			Headline: throughput + ", but the stream discards every event.",
			Detail:   "It has interest retention and no consumer.",
			Next:     &NextStep{Text: "Create a consumer:", Command: "nats consumer add " + d.Stream.Name},
		}
	case len(d.oldestDeadLetters) > 0:
		return Verdict{
			Code:     "dead-letters",
			Level:    levelWarning,
			Headline: sentences(throughput, formatEvents(*d.DeadLetters)+" could not be published"),
			Detail:   "Such events are kept as dead letters and block nothing; " + d.outbox.Command("dead-letter list") + " shows the reasons.",
			Next: &NextStep{
				Text:    "After fixing the causes, retry them:",
				Command: d.outbox.Command("dead-letter retry --all"),
			},
		}
	case d.WaitingEvents == nil:
		return Verdict{
			Code:     "delivering",
			Level:    levelOK,
			Headline: sentences(throughput),
			Detail:   "The size of the backlog is unknown.",
		}
	default:
		return Verdict{
			Code:     "delivering",
			Level:    levelOK,
			Headline: sentences(throughput, "Nothing is waiting"),
			Detail:   describeHealthy(local),
		}
	}
}

// describeHealthy mentions a preceding outage, for the operator who opens the page after an alert.
func describeHealthy(local forwarder.Status) string {
	if len(local.Earlier) == 0 || local.Earlier[0].Fault == nil {
		return "PostgreSQL and NATS are reachable, and new events are published immediately."
	}

	outage := local.Since.Sub(local.Earlier[0].Since)

	return sentences("Delivery resumed after an outage of "+FormatSeconds(outage.Seconds()), local.Effect)
}

func (d *Document) describeThroughput(local forwarder.Status) string {
	rate := orZero(d.EventsPerSecond)
	if rate == 0 {
		return "Delivering"
	}

	text := "Delivering " + FormatRate(rate)
	if local.Published > 0 {
		text += " with " + FormatSeconds(local.Events[0].DelaySeconds) + " lag"
	}

	return text
}

func (d *Document) describeCatchUp() string {
	// The estimate is rough, so it is rounded up.
	const stepSeconds = 10

	text := "Catching up"
	if backlog := d.describeBacklog(); backlog != "" {
		text += ": " + backlog
	}
	if d.CatchUpSeconds != nil {
		text += ", done in about " + FormatSeconds(math.Ceil(*d.CatchUpSeconds/stepSeconds)*stepSeconds)
	}

	return text + "."
}

// describeBacklog returns a clause such as "3 events are waiting", or "" if the number is unknown.
func (d *Document) describeBacklog() string {
	count := orZero(d.WaitingEvents)
	allInTransit := d.Delivering && !d.hasBacklog()
	clause := formatEvents(count) + english.PluralWord(int(count), " is", " are") + " waiting"

	switch {
	case orZero(d.OwedEvents) > 0:
		return "the leader has yet to republish " + d.describeDebt()
	case d.WaitingEvents == nil:
		return ""
	case count == 0 || allInTransit:
		return "nothing is waiting"
	case d.WaitingMore:
		return "at least " + clause
	default:
		return clause
	}
}

// describeDebt names the owed events.
func (d *Document) describeDebt() string {
	if d.receipts.debt.Requested > 0 {
		return formatEvents(*d.OwedEvents) + " from the table"
	}

	return formatEvents(*d.OwedEvents) + " that the stream has lost"
}

// describeRetention tells the operator whether undelivered events are safe.
func (d *Document) describeRetention() string {
	if risk := d.risk(); risk != nil {
		return sentences(risk.Error())
	}
	if capacity := orZero(d.Slot.SafeWALSize); capacity > 0 {
		return "The slot retains new events, with capacity for another " + humanize.IBytes(uint64(capacity)) + " of WAL."
	}

	return "The slot retains new events."
}

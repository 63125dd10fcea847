package reporting

import (
	"log/slog"
	"slices"
	"strings"
	"time"
	"unicode"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
)

// stateLog decides when a state is worth a log line, and words that line. The lock of the [Reporter] guards it.
type stateLog struct {
	log   *slog.Logger
	hints *hinter

	// logged is the last state that was logged, at loggedAt.
	logged   Change
	loggedAt time.Time
}

const (
	// briefFailure is how long a transient failure is no cause for concern. A failure that lasts
	// longer is logged again, at intervals that double up to reminderInterval.
	briefFailure     = 10 * time.Second
	reminderInterval = time.Minute

	// minLogInterval limits how often a cause that keeps changing is logged.
	minLogInterval = time.Second
)

// logContext is what the log line of a state depends on, apart from the change itself.
type logContext struct {
	primaryAddress string
	outage         time.Duration
	hasBeenReady   bool
}

// needsReminder reports whether a lasting failure should be logged again: whenever its cause has
// changed, and otherwise 10, 20, 40 and 80 seconds into the outage, and then every minute.
func (l *stateLog) needsReminder(next Change, outageStartedAt time.Time) bool {
	if next.Fault == nil || l.logged.Fault == nil {
		return false
	}

	elapsed := time.Since(l.loggedAt)

	switch {
	case next.State == Failed && next.Fault.Code != l.logged.Fault.Code:
		return true
	case withoutNumbers(next.Reason) != withoutNumbers(l.logged.Reason):
		return elapsed >= minLogInterval
	default:
		interval := max(briefFailure, l.loggedAt.Sub(outageStartedAt))

		return elapsed >= min(interval, reminderInterval)
	}
}

// write logs a state. Programs such as the drill read the attributes "state" and "code", not the
// message.
func (l *stateLog) write(change Change, c logContext, extraAttrs []any) {
	var attrs []any
	if change.Reason != "" {
		attrs = append(attrs, "reason", change.Reason)
	}
	attrs = append(attrs, "effect", change.Effect)
	attrs = append(attrs, extraAttrs...)

	if change.State.isReady() {
		attrs = append(attrs, "primary", c.primaryAddress)
	}

	isStopping := change.State == Draining || change.State == Stopped
	if c.outage >= time.Millisecond && !isStopping {
		attrs = append(attrs, "outage", formatDuration(c.outage))
	}

	level := levelOf(change.State, c)

	if cause := change.Fault; cause != nil {
		// A hint would ask the operator to do what a forwarder is about to do.
		isRecovering := change.State == Retrying && cause.Code.NeedsNewSlot()
		if level > slog.LevelInfo && !isRecovering {
			_, hint := l.hints.describe(cause)
			attrs = append(attrs, "hint", hint)
		}
		if cause.Code != "" {
			attrs = append(attrs, "code", cause.Code)
		}
	}

	attrs = append(attrs, "state", change.State.String())

	l.logged = change
	l.loggedAt = time.Now()

	var write func(msg string, attrs ...any)
	switch level {
	case slog.LevelError:
		write = l.log.Error
	case slog.LevelWarn:
		write = l.log.Warn
	default:
		write = l.log.Info
	}

	write(messageOf(change), attrs...)
}

// stateMessages says what has happened when a forwarder enters a state.
var stateMessages = map[State]string{
	Connecting: "connecting to PostgreSQL and NATS",
	Standby:    "standing by",
	Streaming:  "delivering events as the leader",
	Retrying:   "delivery was interrupted",
	Failed:     "delivery has stopped",
	Draining:   "shutting down",
	Stopped:    "shutdown complete",
}

// messageOf returns the message of a log record, which names the cause of a common failure. It is
// always a constant, so that records can be grouped by it.
func messageOf(change Change) string {
	switch cause := change.Fault; {
	case cause == nil:
		return stateMessages[change.State]
	case cause.IsElection():
		return "JetStream is unavailable"
	case cause.Code == fault.CodeNATSUnreachable:
		return "NATS is unreachable"
	case cause.Code == fault.CodePostgresUnreachable:
		return "PostgreSQL is unreachable"
	case cause.Code.NeedsNewSlot():
		return "the replication slot is missing or unusable"
	case cause.Code.IsStreamLost():
		return "the stream is missing or was recreated"
	default:
		return stateMessages[change.State]
	}
}

// levelOf returns the log level of a state. A transient failure deserves attention if it lasts, or
// if the configuration has never worked.
func levelOf(state State, c logContext) slog.Level {
	isSuspicious := c.outage >= briefFailure || !c.hasBeenReady

	switch {
	case state == Failed:
		return slog.LevelError
	case state == Retrying && isSuspicious:
		return slog.LevelWarn
	default:
		return slog.LevelInfo
	}
}

// withoutNumbers removes what differs between occurrences of the same cause: the words that contain a digit, such as
// the client's address or an LSN.
func withoutNumbers(reason string) string {
	hasDigit := func(word string) bool { return strings.ContainsFunc(word, unicode.IsDigit) }

	return strings.Join(slices.DeleteFunc(strings.Fields(reason), hasDigit), " ")
}

func formatDuration(d time.Duration) string {
	return d.Round(time.Millisecond).String()
}

package reporting

import (
	"log/slog"
	"maps"
	"slices"
	"time"

	"golang.org/x/time/rate"
)

const (
	// After maxDeadLetterLines dead letters in a row, only one per deadLetterLineInterval gets a line of its own.
	maxDeadLetterLines     = 10
	deadLetterLineInterval = time.Minute

	// deadLetterTotalsDelay is how long the others are counted before their totals are logged.
	deadLetterTotalsDelay = 10 * time.Second
)

// deadLetterLog keeps a faulty deployment from writing a line for each of thousands of dead letters.
type deadLetterLog struct {
	lines *rate.Limiter

	// unlogged counts the dead letters without a line by reason code, from unloggedSince on.
	unlogged      map[string]int
	unloggedSince time.Time
}

func newDeadLetterLog() deadLetterLog {
	return deadLetterLog{lines: rate.NewLimiter(rate.Every(deadLetterLineInterval), maxDeadLetterLines), unlogged: map[string]int{}}
}

// admit reports whether a dead letter gets a line of its own. If it does not, it is counted.
func (l *deadLetterLog) admit(reasonCode string) bool {
	if l.lines.Allow() {
		return true
	}

	if len(l.unlogged) == 0 {
		l.unloggedSince = time.Now()
	}

	l.unlogged[reasonCode]++

	return false
}

func (l *deadLetterLog) areTotalsDue() bool {
	return len(l.unlogged) > 0 && time.Since(l.unloggedSince) >= deadLetterTotalsDelay
}

// logTotals logs the dead letters that have been counted, if there are any.
func (l *deadLetterLog) logTotals(log *slog.Logger, hint string) {
	var (
		total    int
		byReason []any
	)

	for _, code := range slices.Sorted(maps.Keys(l.unlogged)) {
		total += l.unlogged[code]
		byReason = append(byReason, code, l.unlogged[code])
	}

	if total > 0 {
		log.Warn("further events have become dead letters", "events", total, slog.Group("reasons", byReason...), "hint", hint)
	}

	clear(l.unlogged)
}

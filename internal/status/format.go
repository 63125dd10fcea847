package status

import (
	"fmt"
	"math"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"

	"github.com/dustin/go-humanize"
	"github.com/dustin/go-humanize/english"
)

// FormatRate formats a throughput, such as "1,200 events/s".
func FormatRate(eventsPerSecond float64) string {
	if eventsPerSecond < 10 {
		return fmt.Sprintf("%.2g events/s", eventsPerSecond)
	}

	return humanize.Comma(int64(math.Round(eventsPerSecond))) + " events/s"
}

// FormatSeconds formats a duration, such as "3 min". It is coarse so that a display that refreshes
// does not flicker.
func FormatSeconds(seconds float64) string {
	const (
		minute = 60
		hour   = 60 * minute
	)

	switch {
	case seconds < 1:
		return fmt.Sprintf("%.0f ms", math.Ceil(seconds*1000))
	case seconds < 2*minute:
		return fmt.Sprintf("%.0f s", seconds)
	case seconds < 2*hour:
		return fmt.Sprintf("%.0f min", seconds/minute)
	default:
		return fmt.Sprintf("%.0f h", seconds/hour)
	}
}

func formatEvents(n int64) string {
	return humanize.Comma(n) + english.PluralWord(int(n), " event", " events")
}

// sentences capitalizes and punctuates each non-empty clause, and joins the results.
func sentences(clauses ...string) string {
	var result []string

	for _, clause := range clauses {
		if clause == "" {
			continue
		}

		first, size := utf8.DecodeRuneInString(clause)
		result = append(result, string(unicode.ToUpper(first))+clause[size:]+".")
	}

	return strings.Join(result, " ")
}

func seconds(s float64) time.Duration {
	return time.Duration(s * float64(time.Second))
}

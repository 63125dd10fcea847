package cli

import (
	"errors"
	"fmt"
	"math"
	"net"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/dustin/go-humanize"
)

// parser converts the text of a flag. Its error describes the valid values.
type parser[T any] func(text string) (T, error)

func anyText(text string) (string, error) {
	return text, nil
}

// nonEmptyText keeps an unset shell variable from silently selecting the default.
func nonEmptyText(text string) (string, error) {
	if strings.TrimSpace(text) == "" {
		return "", errors.New("must not be empty")
	}

	return text, nil
}

func oneOf(words ...string) parser[string] {
	return func(text string) (string, error) {
		if !slices.Contains(words, text) {
			return "", fmt.Errorf("must be one of %s", strings.Join(words, ", "))
		}

		return text, nil
	}
}

func parseCount(text string) (int, error) {
	n, err := strconv.Atoi(text)
	if err != nil || n < 1 {
		return 0, errors.New("must be a positive number")
	}

	return n, nil
}

// orNone also accepts the word none, which yields the zero value.
func orNone[T any](parse parser[T]) parser[T] {
	return func(text string) (zero T, err error) {
		if text == "none" {
			return zero, nil
		}

		return parse(text)
	}
}

var leadingDays = regexp.MustCompile(`^[0-9.]+d`)

// durationWithDays extends time.ParseDuration with a leading number of 24-hour days, as in 1d12h.
func durationWithDays(text string) (time.Duration, error) {
	if prefix := leadingDays.FindString(text); prefix != "" {
		days, err := strconv.ParseFloat(strings.TrimSuffix(prefix, "d"), 64)
		if err != nil {
			return 0, err
		}

		text = strconv.FormatFloat(24*days, 'f', -1, 64) + "h" + text[len(prefix):]
	}

	return time.ParseDuration(text)
}

func parseDuration(text string) (time.Duration, error) {
	duration, err := durationWithDays(text)
	if err != nil || duration <= 0 {
		return 0, errors.New("must be a duration such as 500ms, 10s, 12h or 7d")
	}

	return duration, nil
}

// parseTime accepts a timestamp, a date, or a duration before now.
func parseTime(text string) (time.Time, error) {
	if age, err := durationWithDays(text); err == nil {
		return time.Now().Add(-age), nil
	}

	for _, layout := range []string{time.RFC3339, time.DateTime, time.DateOnly} {
		if parsed, err := time.Parse(layout, text); err == nil {
			return parsed, nil
		}
	}

	return time.Time{}, errors.New("must be a time such as 2026-11-30 or 2026-11-30T14:00:00Z, or an age such as 24h")
}

func parseSize(text string) (int64, error) {
	size, err := humanize.ParseBytes(text)

	inRange := 0 < size && size <= math.MaxInt64
	if err != nil || !inRange {
		return 0, errors.New("must be a size such as 65536, 512KiB or 1GiB")
	}

	return int64(size), nil
}

func parseRate(text string) (float64, error) {
	rate, err := strconv.ParseFloat(text, 64)

	inRange := 0 < rate && rate < 1e9
	if err != nil || !inRange {
		return 0, errors.New("must be a positive number of events per second")
	}

	return rate, nil
}

func parseListenAddress(text string) (string, error) {
	if _, _, err := net.SplitHostPort(text); err != nil && text != httpOff {
		return "", errors.New("must be an address such as 127.0.0.1:9477 or :9477, or off")
	}

	return text, nil
}

package cli

import (
	"errors"
	"fmt"
	"net"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/dustin/go-humanize"
	urfave "github.com/urfave/cli/v2"
)

// option is a flag that is parsed into dst. Its environment variable and its key in the file have the same name.
func option[T any](dst *T, name, byDefault, usage string, parse func(string) (T, error)) urfave.Flag {
	v := &value[T]{dst: dst, parse: parse}
	if byDefault != "" {
		if err := v.Set(byDefault); err != nil {
			panic("default of --" + name + ": " + err.Error())
		}
	}
	return &urfave.GenericFlag{Name: name, Value: v, Usage: usage, EnvVars: []string{envName(name)}}
}

// commandLineOnly lists the flags that express a decision about one invocation. In the environment
// or a configuration file they would silently apply to every later one.
var commandLineOnly = []string{"yes", "all", "accept", "dry-run"}

func boolean(dst *bool, name, usage string) urfave.Flag {
	flag := &urfave.BoolFlag{Name: name, Destination: dst, Usage: usage}
	if !slices.Contains(commandLineOnly, name) {
		flag.EnvVars = []string{envName(name)}
	}

	return flag
}

const envPrefix = "OUTBOX_CDC_"

func envName(flag string) string {
	return envPrefix + strings.ToUpper(strings.ReplaceAll(flag, "-", "_"))
}

// value implements urfave.Generic.
type value[T any] struct {
	dst   *T
	parse func(string) (T, error)
	text  string
}

func (v *value[T]) Set(text string) error {
	parsed, err := v.parse(text)
	if err != nil {
		return err
	}
	*v.dst, v.text = parsed, text
	return nil
}

func (v *value[T]) String() string { return v.text }

// What follows parses the values of flags.

func anyText(text string) (string, error) { return text, nil }

func oneOf(words ...string) func(string) (string, error) {
	return func(text string) (string, error) {
		if !slices.Contains(words, text) {
			return "", fmt.Errorf("must be one of %s", strings.Join(words, ", "))
		}
		return text, nil
	}
}

func matching(pattern string) func(string) (string, error) {
	return func(text string) (string, error) {
		if !regexp.MustCompile("^" + pattern + "$").MatchString(text) {
			return "", fmt.Errorf("must match %s", pattern)
		}
		return text, nil
	}
}

func between(lowest, highest int) func(string) (int, error) {
	return func(text string) (int, error) {
		n, err := strconv.Atoi(text)
		if err != nil || n < lowest || n > highest {
			return 0, fmt.Errorf("must be a number from %d to %d", lowest, highest)
		}
		return n, nil
	}
}

var leadingDays = regexp.MustCompile(`^[0-9.]+d`)

// parseDuration extends time.ParseDuration with a leading number of 24-hour days, as in 7d or 1d12h.
func parseDuration(text string) (time.Duration, error) {
	if prefix := leadingDays.FindString(text); prefix != "" {
		days, err := strconv.ParseFloat(strings.TrimSuffix(prefix, "d"), 64)
		if err != nil {
			return 0, err
		}

		text = strconv.FormatFloat(24*days, 'f', -1, 64) + "h" + text[len(prefix):]
	}

	return time.ParseDuration(text)
}

func duration(text string) (time.Duration, error) {
	d, err := parseDuration(text)
	if err != nil || d <= 0 {
		return 0, errors.New("must be a duration such as 500ms, 10s, 12h or 7d")
	}
	return d, nil
}

func size(text string) (int64, error) {
	n, err := humanize.ParseBytes(text)
	if err != nil || n == 0 || int64(n) < 0 {
		return 0, errors.New("must be a size such as 65536, 512KiB or 1GiB")
	}
	return int64(n), nil
}

func rate(text string) (float64, error) {
	n, err := strconv.ParseFloat(text, 64)
	if err != nil || !(n > 0 && n < 1e9) {
		return 0, errors.New("must be a number of events a second")
	}
	return n, nil
}

func listenAddress(text string) (string, error) {
	if _, _, err := net.SplitHostPort(text); err != nil && text != "off" {
		return "", errors.New("must be an address such as 127.0.0.1:9477 or :9477, or off")
	}
	return text, nil
}

// orNone also accepts the word none, which is the zero value.
func orNone[T any](parse func(string) (T, error)) func(string) (T, error) {
	return func(text string) (none T, err error) {
		if text == "none" {
			return none, nil
		}
		return parse(text)
	}
}

// moment is a time, or how long ago.
func moment(text string) (time.Time, error) {
	if ago, err := parseDuration(text); err == nil {
		return time.Now().Add(-ago), nil
	}
	for _, form := range []string{time.RFC3339, time.DateTime, time.DateOnly} {
		if at, err := time.Parse(form, text); err == nil {
			return at, nil
		}
	}
	return time.Time{}, errors.New("must be a time such as 2026-11-30 or 2026-11-30T14:00:00Z, or how long ago: 24h")
}

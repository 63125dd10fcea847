package cli

import (
	"fmt"
	"strings"
	"time"

	"github.com/dustin/go-humanize"

	"github.com/outbox-cdc/outbox-cdc/internal/printable"
)

func formatTime(t time.Time) string {
	return t.UTC().Format(time.RFC3339)
}

func textOr[T any](v *T, fallback string) string {
	if v == nil {
		return fallback
	}

	return fmt.Sprint(*v)
}

func bytesOr[N int64 | uint64](n *N, fallback string) string {
	if n == nil {
		return fallback
	}

	return humanize.IBytes(uint64(max(*n, 0)))
}

func listOrNone(list []string) string {
	if len(list) == 0 {
		return "none"
	}

	return strings.Join(list, ", ")
}

// fieldList lays out labeled values, one per line, and escapes control characters in them.
type fieldList struct {
	indent     string
	labelWidth int
	text       strings.Builder
}

func (l *fieldList) add(label, value string) {
	fmt.Fprintf(&l.text, "%s%-*s %s\n", l.indent, l.labelWidth, label, printable.Line(value))
}

func (l *fieldList) addf(label, format string, args ...any) {
	l.add(label, fmt.Sprintf(format, args...))
}

// addKnown omits a nil value.
func (l *fieldList) addKnown(label string, value *string) {
	if value != nil {
		l.add(label, *value)
	}
}

func (l *fieldList) String() string {
	return l.text.String()
}

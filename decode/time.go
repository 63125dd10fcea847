package decode

import (
	"math"
	"strconv"
	"time"
)

// TimeFormat says what the values of an occurred_at column mean if its type is not timestamptz.
type TimeFormat struct {
	// Zone is the time zone of a timestamp column. If it is nil, such a column is read as UTC.
	Zone *time.Location

	// Unit is what a numeric column counts since the Unix epoch: seconds, milliseconds or microseconds.
	// If it is zero, numbers are not converted to times.
	Unit time.Duration
}

// timestampLayout is PostgreSQL's ISO format, without a time zone.
const timestampLayout = "2006-01-02 15:04:05.999999"

// OccurredAt returns the field occurred_at, and whether it is a date or a timestamp in PostgreSQL's ISO format
// and in UTC. A value that the mapping's [TimeFormat] cannot convert, such as infinity, is returned unchanged.
// The caller must not modify the result.
func (e *Event) OccurredAt() (value []byte, isTime bool) {
	value = e.Value(FieldOccurredAt)
	format := e.layout.time

	switch kind := e.Kind(FieldOccurredAt); {
	case value == nil:
		return nil, false

	case kind == KindTimestamp && format.Zone != nil:
		if at, err := time.ParseInLocation(timestampLayout, string(value), format.Zone); err == nil {
			value = at.UTC().AppendFormat(nil, timestampLayout)
		}

		return value, true

	case kind == KindTimestampTZ, kind == KindTimestamp, kind == KindDate:
		return value, true

	case format.Unit != 0:
		if at, isValid := format.parseNumber(string(value)); isValid {
			return at.AppendFormat(nil, timestampLayout), true
		}
	}

	return value, false
}

// parseNumber converts a count of f.Unit since the Unix epoch to a time in the years 1970 to 9999. It
// computes with a float64, which represents every microsecond up to the year 2255.
func (f TimeFormat) parseNumber(text string) (at time.Time, isValid bool) {
	const endMicros = 253_402_300_800e6

	number, err := strconv.ParseFloat(text, 64)
	micros := math.Round(number * float64(f.Unit.Microseconds()))

	if isInRange := 0 <= micros && micros < endMicros; err != nil || !isInRange {
		return time.Time{}, false
	}

	return time.UnixMicro(int64(micros)).UTC(), true
}

// Timestamp returns a time as a timestamp column in this format would have it, in text.
func (f TimeFormat) Timestamp(at time.Time) string {
	if f.Zone == nil {
		return at.UTC().Format(timestampLayout)
	}

	return at.In(f.Zone).Format(timestampLayout)
}

// Number returns a time as a numeric column in this format would have it, rounded down. Unit must not be zero.
func (f TimeFormat) Number(at time.Time) string {
	return strconv.FormatInt(at.UnixMicro()/f.Unit.Microseconds(), 10)
}

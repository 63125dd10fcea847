package definition

import (
	"errors"
	"time"

	// The container image has no time zone database, and all forwarders of an outbox have to agree.
	_ "time/tzdata"
)

// CreationTimeNames are the normalized names that frameworks give to the time at which a row was written, the most
// specific first. See [NormalizeName].
var CreationTimeNames = []string{
	"occurredat", "occurredon", "occurredonutc", "createdat", "createdon", "created", "creationtime",
	"insertedat", "timestamp", "publicationdate", "senttime", "added",
}

// UnknownTimeZone stands for the value of --time-zone in a hint. Only the producer knows in which zone it writes, so
// the hinted command fails until the user has filled that in.
const UnknownTimeZone = "<ZONE>"

// ParseTimeZone parses the value of --time-zone.
func ParseTimeZone(text string) (*time.Location, error) {
	zone, err := time.LoadLocation(text)

	// The local time zone differs from machine to machine.
	if err != nil || text == "" || zone == time.Local {
		return nil, errors.New("must be the name of a time zone, such as UTC or Europe/Berlin")
	}

	return zone, nil
}

// FormatTimeZone is the inverse of [ParseTimeZone]. It returns "" for nil.
func FormatTimeZone(zone *time.Location) string {
	if zone == nil {
		return ""
	}

	return zone.String()
}

var timeUnits = map[string]time.Duration{"s": time.Second, "ms": time.Millisecond, "us": time.Microsecond}

// ParseTimeUnit parses the value of --time-unit.
func ParseTimeUnit(text string) (time.Duration, error) {
	unit, isKnown := timeUnits[text]
	if !isKnown {
		return 0, errors.New("must be one of s, ms, us")
	}

	return unit, nil
}

// FormatTimeUnit is the inverse of [ParseTimeUnit]. It returns "" for zero.
func FormatTimeUnit(unit time.Duration) string {
	for name, known := range timeUnits {
		if known == unit {
			return name
		}
	}

	return ""
}

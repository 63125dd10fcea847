package config

import (
	"fmt"
	"regexp"
	"time"
)

// The defaults of the flags and of relay.Config.
const (
	DefaultTable   = "public.outbox"
	DefaultSlot    = "outbox"
	DefaultStream  = "OUTBOX"
	DefaultSubject = "outbox.{aggregate_type}.{event_type}"
	DefaultFormat  = "envelope"

	DefaultMaxInFlight      = 4096
	DefaultMaxInFlightBytes = 32 << 20
	DefaultAckTimeout       = 5 * time.Second
	DefaultShutdownTimeout  = 10 * time.Second
)

// The largest valid values of settings.
const (
	MaxInFlightLimit = 65536
	ReplicasLimit    = 5
)

// NamePattern is a regular expression that a whole name must match.
type NamePattern string

// The valid names of each kind.
const (
	SlotPattern        NamePattern = `[a-z0-9_]{1,63}`
	PublicationPattern NamePattern = `.{1,63}`
	StreamPattern      NamePattern = `[^\s.*>/\\]+`
	SourcePattern      NamePattern = `[A-Za-z0-9._:-]{1,128}`
)

// Parse returns the name if it is valid. The error does not quote it.
func (p NamePattern) Parse(name string) (string, error) {
	if !regexp.MustCompile("^" + string(p) + "$").MatchString(name) {
		return "", fmt.Errorf("must match %s", p)
	}

	return name, nil
}

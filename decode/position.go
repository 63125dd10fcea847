package decode

import (
	"cmp"
	"errors"
	"fmt"
	"strconv"
	"strings"

	"github.com/jackc/pglogrepl"
)

// Position identifies an event within a PostgreSQL cluster. Positions increase in delivery order,
// unlike the LSNs of individual rows, which interleave between concurrent transactions.
type Position struct {
	// Timeline is the timeline on which the event's transaction committed.
	Timeline uint32

	// CommitLSN is the start of the transaction's commit record.
	CommitLSN pglogrepl.LSN

	// Ordinal numbers the events of the transaction, starting at 0.
	Ordinal uint64
}

// ParsePosition parses the format of [Position.String], in upper or lower case. Any other text is
// an error.
func ParsePosition(text string) (Position, error) {
	timelineText, rest, _ := strings.Cut(text, ":")
	lsnText, ordinalText, _ := strings.Cut(rest, ":")

	timeline, timelineErr := strconv.ParseUint(timelineText, 10, 32)
	commitLSN, lsnErr := parseLSNStrictly(lsnText)
	ordinal, ordinalErr := strconv.ParseUint(ordinalText, 10, 64)

	if errors.Join(timelineErr, lsnErr, ordinalErr) != nil {
		return Position{}, fmt.Errorf("position %q is not <timeline>:<commit LSN>:<ordinal>", text)
	}

	return Position{Timeline: uint32(timeline), CommitLSN: commitLSN, Ordinal: ordinal}, nil
}

// parseLSNStrictly is for message headers, which any publisher can write. pglogrepl.ParseLSN
// ignores trailing text and overflow, so it would turn a corrupt header into a plausible position.
func parseLSNStrictly(text string) (pglogrepl.LSN, error) {
	highText, lowText, _ := strings.Cut(text, "/")

	high, highErr := strconv.ParseUint(highText, 16, 32)
	low, lowErr := strconv.ParseUint(lowText, 16, 32)

	return pglogrepl.LSN(high<<32 | low), errors.Join(highErr, lowErr)
}

// Compare returns -1 if p precedes q, 0 if they are equal, and +1 if p follows q. The timeline takes
// precedence, because a promoted standby may reuse LSNs that the old primary had already written.
func (p Position) Compare(q Position) int {
	return cmp.Or(
		cmp.Compare(p.Timeline, q.Timeline),
		cmp.Compare(p.CommitLSN, q.CommitLSN),
		cmp.Compare(p.Ordinal, q.Ordinal),
	)
}

// IsBetweenCommits reports whether the position is one that no transaction has, and that a slot
// therefore never sends. WAL records are aligned, so no commit starts at an odd LSN. That leaves the
// odd LSNs for events that are published from the table, as by a replay.
func (p Position) IsBetweenCommits() bool {
	return p.CommitLSN%2 == 1
}

// String returns the value of the Outbox-Position header, such as "1:0/16B3748:0".
func (p Position) String() string {
	return string(p.Append(make([]byte, 0, 48)))
}

// Append appends the result of [Position.String] to dst. It allocates only to grow dst.
func (p Position) Append(dst []byte) []byte {
	dst = strconv.AppendUint(dst, uint64(p.Timeline), 10)
	dst = append(dst, ':')

	dst = appendUpperHex(dst, uint32(p.CommitLSN>>32))
	dst = append(dst, '/')
	dst = appendUpperHex(dst, uint32(p.CommitLSN))
	dst = append(dst, ':')

	return strconv.AppendUint(dst, p.Ordinal, 10)
}

func appendUpperHex(dst []byte, value uint32) []byte {
	start := len(dst)
	dst = strconv.AppendUint(dst, uint64(value), 16)

	for i, digit := range dst[start:] {
		if digit >= 'a' {
			dst[start+i] = digit - 'a' + 'A'
		}
	}

	return dst
}

package ledger

import (
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/dustin/go-humanize/english"
)

// Sequences are stream sequences in ascending order.
type Sequences []uint64

// Contains reports whether a sequence is among them.
func (s Sequences) Contains(sequence uint64) bool {
	_, found := slices.BinarySearch(s, sequence)

	return found
}

// between returns those from first through last.
func (s Sequences) between(first, last uint64) Sequences {
	start, _ := slices.BinarySearch(s, first)
	end, _ := slices.BinarySearch(s, last+1)

	return s[start:max(start, end)]
}

// without returns those that are not among the others.
func (s Sequences) without(others Sequences) Sequences {
	return slices.DeleteFunc(slices.Clone(s), others.Contains)
}

// ranges joins consecutive sequences.
func (s Sequences) ranges() []sequenceRange {
	var ranges []sequenceRange

	for _, sequence := range s {
		if n := len(ranges); n > 0 && sequence <= ranges[n-1].last+1 {
			ranges[n-1].last = sequence
		} else {
			ranges = append(ranges, sequenceRange{first: sequence, last: sequence})
		}
	}

	return ranges
}

// multirange returns the text of an int8multirange, such as {[5,5],[10,13]}.
func (s Sequences) multirange() string {
	var parts []string
	for _, r := range s.ranges() {
		parts = append(parts, fmt.Sprintf("[%d,%d]", r.first, r.last))
	}

	return "{" + strings.Join(parts, ",") + "}"
}

// String names the first few, as in "sequences 5, 10 to 13".
func (s Sequences) String() string {
	const maxRanges = 3

	var parts []string

	for i, r := range s.ranges() {
		switch {
		case i == maxRanges:
			return "sequences " + strings.Join(parts, ", ") + " and others"
		case r.first == r.last:
			parts = append(parts, strconv.FormatUint(r.first, 10))
		default:
			parts = append(parts, fmt.Sprintf("%d to %d", r.first, r.last))
		}
	}

	return english.PluralWord(len(s), "sequence", "") + " " + strings.Join(parts, ", ")
}

type sequenceRange struct {
	first, last uint64
}

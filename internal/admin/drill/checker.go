package drill

import "fmt"

// Checker verifies that a stream contains the event numbers 1, 2, 3 and so on. It is not safe for
// concurrent use.
//
// After 1, 2, 5, the events 3 and 4 count as lost. If 3 arrives later, it is out of order instead.
// The exception is the scenario that makes the slot miss events: those are expected to arrive late,
// and count as repaired.
type Checker struct {
	// highest is the highest number that has arrived, and missing the lower ones that have not.
	highest int64
	missing map[int64]bool

	findings Findings

	// highestBeforeGap is the value of highest when the drill last made the slot miss events.
	highestBeforeGap int64

	// missed are the events that the drill made the slot miss and that have yet to arrive. repaired
	// counts the missed events that the recover command has since published.
	missed   span
	repaired int64
}

// span is an inclusive range of event numbers.
type span struct {
	first int64
	last  int64
}

func (s span) contains(number int64) bool {
	return s.first <= number && number <= s.last
}

// Findings counts the events that violate the delivery guarantees.
type Findings struct {
	Lost       int64 `json:"lost"`
	Duplicates int64 `json:"duplicates"`
	OutOfOrder int64 `json:"out_of_order"`
}

func (f Findings) String() string {
	return fmt.Sprintf("%d lost, %d duplicated, %d out of order", f.Lost, f.Duplicates, f.OutOfOrder)
}

// NewChecker returns a Checker that expects event 1.
func NewChecker() *Checker {
	return &Checker{missing: map[int64]bool{}}
}

// Add records the next event in stream order.
func (c *Checker) Add(number int64) {
	switch {
	case number > c.highest:
		for absent := c.highest + 1; absent < number; absent++ {
			c.missing[absent] = true
			c.findings.Lost++
		}

		c.highest = number
	case c.missing[number]:
		c.addLate(number)
	default:
		c.findings.Duplicates++
	}
}

func (c *Checker) addLate(number int64) {
	delete(c.missing, number)

	// An event that an earlier fault lost still counts as lost when the recover command republishes it.
	if number <= c.highestBeforeGap {
		return
	}

	c.findings.Lost--

	if !c.missed.contains(number) {
		c.findings.OutOfOrder++
		return
	}

	// Missed events must keep their order among themselves.
	c.missed.first = number + 1
	c.repaired++
}

// allowLate allows the events after the highest arrival, up to and including last, to arrive late.
// Events that are already missing remain lost.
func (c *Checker) allowLate(last int64) {
	c.highestBeforeGap = c.highest
	c.missed = span{first: c.highest + 1, last: last}
}

// Findings returns the violations so far, given that at least written events were committed.
func (c *Checker) Findings(written int64) Findings {
	findings := c.findings
	findings.Lost += max(0, written-c.highest)

	return findings
}

package decode

import (
	"fmt"
	"strings"

	"github.com/jackc/pglogrepl"
)

// TimelineSwitch is the end of a timeline. WAL at or after EndLSN belongs to a later one.
type TimelineSwitch struct {
	Timeline uint32
	EndLSN   pglogrepl.LSN
}

// Timelines is the history of a server's current timeline. PostgreSQL starts a new timeline, a branch
// of the WAL, at each promotion or point-in-time recovery.
type Timelines struct {
	// Switches lists the ancestors of Current, oldest first.
	Switches []TimelineSwitch
	Current  uint32
}

// ParseTimelineHistory parses the history file of the current timeline, as the replication command
// TIMELINE_HISTORY returns it. For timeline 1, content is empty. An error quotes the invalid line.
//
// Source: readTimeLineHistory in src/backend/access/transam/timeline.c.
func ParseTimelineHistory(content []byte, current uint32) (Timelines, error) {
	timelines := Timelines{Current: current}

	for line := range strings.Lines(string(content)) {
		line, _, _ = strings.Cut(line, "#")
		if strings.TrimSpace(line) == "" {
			continue
		}

		entry, err := parseTimelineSwitch(line)
		if err != nil {
			return Timelines{}, fmt.Errorf("parse history of timeline %d: line %q: %w", current, line, err)
		}

		timelines.Switches = append(timelines.Switches, entry)
	}

	return timelines, nil
}

// parseTimelineSwitch parses a line of the form "<timeline> <LSN> <reason>".
func parseTimelineSwitch(line string) (TimelineSwitch, error) {
	var timeline uint32
	var lsnText string

	if _, err := fmt.Sscanf(line, "%d %s", &timeline, &lsnText); err != nil {
		return TimelineSwitch{}, err
	}

	endLSN, err := pglogrepl.ParseLSN(lsnText)

	return TimelineSwitch{Timeline: timeline, EndLSN: endLSN}, err
}

// At returns the timeline that contains lsn. This gives an event the same position when the slot
// redelivers it after a promotion.
func (t Timelines) At(lsn pglogrepl.LSN) uint32 {
	for _, ancestor := range t.Switches {
		if lsn < ancestor.EndLSN {
			return ancestor.Timeline
		}
	}

	return t.Current
}

// Before returns a position that follows every commit that starts before lsn, and precedes all other
// commits. It is for events that are published from the table; see [Position.IsBetweenCommits].
func (t Timelines) Before(lsn pglogrepl.LSN) Position {
	// This is the highest odd LSN below an even lsn, such as 299 for 300. An odd lsn is kept.
	between := (lsn - 1) | 1

	return Position{Timeline: t.At(between), CommitLSN: between}
}

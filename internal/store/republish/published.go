package republish

import (
	"github.com/outbox-cdc/outbox-cdc/checkpoint"
	"github.com/outbox-cdc/outbox-cdc/internal/store/eventid"
)

// Published has the events that have reached the stream since the oldest due request was written.
// Scheduling drops an event from its request if such a message satisfies it.
type Published struct {
	// all satisfy a recovery or backfill. For example, recover may request a row that a leader has published
	// just before it crashed. Only the next leader records that delivery.
	all eventid.Set

	// beforeFailover has the repetitions that were published on an earlier timeline, by reason. They satisfy a
	// request with the same reason, which the failover has kept while it lost the record of its scheduling.
	//
	// A repetition on the current timeline belongs to another request: an operator who asks twice gets two
	// messages.
	beforeFailover map[Reason]*eventid.Set

	currentTimeline uint32
}

// NewPublished returns an empty set for a leader on a PostgreSQL timeline.
func NewPublished(currentTimeline uint32) *Published {
	return &Published{beforeFailover: map[Reason]*eventid.Set{}, currentTimeline: currentTimeline}
}

// Satisfies reports whether a requested event needs no further message.
func (p *Published) Satisfies(requested checkpoint.Event) bool {
	reason := Reason(requested.Republished)
	if !reason.IsRepetition() {
		return p.all.Contains(requested.ID)
	}

	repeated := p.beforeFailover[reason]

	return repeated != nil && repeated.Contains(requested.ID)
}

// Add adds the events of a stored receipt.
func (p *Published) Add(delivered []checkpoint.Event) {
	for _, event := range delivered {
		p.all.Add(event.ID)

		reason := Reason(event.Republished)
		if !reason.IsRepetition() || event.Position.Timeline >= p.currentTimeline {
			continue
		}

		if p.beforeFailover[reason] == nil {
			p.beforeFailover[reason] = new(eventid.Set)
		}

		p.beforeFailover[reason].Add(event.ID)
	}
}

package republish

import (
	"context"
	"math"

	"github.com/outbox-cdc/outbox-cdc/checkpoint"
	"github.com/outbox-cdc/outbox-cdc/internal/store/eventid"
)

// receiptReader reads the record of deliveries.
type receiptReader interface {
	// VisitDelivered calls visit with each event that a receipt after an ID records as stored. If
	// onlyFromTable is set, it may leave out the events that came from the slot.
	VisitDelivered(ctx context.Context, afterID int64, onlyFromTable bool, visit func(checkpoint.Event)) error
}

// publishedEvents has the events that have reached the stream since the oldest due request was written.
// Scheduling drops an event from its request if such a message satisfies it.
type publishedEvents struct {
	// all satisfy a recovery or backfill. For example, recover may request a row that a leader has published
	// just before it crashed. Only the next leader records that delivery.
	all eventid.Set

	// beforeFailover has the repetitions that were published on an earlier timeline, by reason. They satisfy a
	// request with the same reason, which the failover has kept while it lost the record of its scheduling.
	//
	// A repetition on the current timeline belongs to another request: an operator who asks twice gets two
	// messages.
	beforeFailover map[Reason]*eventid.Set
}

// satisfies reports whether a requested event needs no further message.
func (p *publishedEvents) satisfies(requested checkpoint.Event) bool {
	reason := Reason(requested.Republished)
	if !reason.isRepetition() {
		return p.all.Contains(requested.ID)
	}

	repeated := p.beforeFailover[reason]

	return repeated != nil && repeated.Contains(requested.ID)
}

func (p *publishedEvents) add(delivered checkpoint.Event, currentTimeline uint32) {
	p.all.Add(delivered.ID)

	reason := Reason(delivered.Republished)
	if !reason.isRepetition() || delivered.Position.Timeline >= currentTimeline {
		return
	}

	if p.beforeFailover[reason] == nil {
		p.beforeFailover[reason] = new(eventid.Set)
	}

	p.beforeFailover[reason].Add(delivered.ID)
}

// readPublished reads the receipts that could satisfy one of the requests.
func (q Queue) readPublished(ctx context.Context, requests []dueRequest, timeline uint32) (*publishedEvents, error) {
	afterID := int64(math.MaxInt64)
	hasOnlyRepetitions := true

	for _, request := range requests {
		afterID = min(afterID, request.AfterID)
		hasOnlyRepetitions = hasOnlyRepetitions && request.Reason.isRepetition()
	}

	published := &publishedEvents{beforeFailover: map[Reason]*eventid.Set{}}

	// No event from the slot satisfies a repetition, and those events are the bulk of the receipts.
	err := q.receipts.VisitDelivered(ctx, afterID, hasOnlyRepetitions, func(event checkpoint.Event) {
		published.add(event, timeline)
	})

	return published, err
}

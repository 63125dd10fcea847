package ledger

import (
	"context"
	"math"

	"github.com/outbox-cdc/outbox-cdc/internal/wire"
)

// alreadyPublished has the events that a command has asked the leader to publish, but that have
// reached the stream since. The leader drops them from the request to avoid duplicates. The key is
// the reason of the request, which determines what kind of message satisfies it:
//   - Any message satisfies a recovery or backfill. For example, the recover command may request a
//     row that a leader published just before it crashed. Only the next leader records that delivery.
//   - A request for an additional message, such as a replay, is satisfied only by a message with the
//     same reason from an earlier PostgreSQL timeline. In that case, a failover has kept the request
//     but lost the record of its completion. On the current timeline, the message belongs to another
//     request: an operator who asks twice gets two messages.
type alreadyPublished map[Reason]*IDSet

func (s alreadyPublished) add(reason Reason, id string) {
	if s[reason] == nil {
		s[reason] = new(IDSet)
	}

	s[reason].Add(id)
}

func (s alreadyPublished) contains(reason Reason, id string) bool {
	if reason == ReasonBackfill {
		reason = ReasonRecover
	}

	return s[reason] != nil && s[reason].Contains(id)
}

// storedAfterSQL returns the next delivery receipts of outbox $1 after ID $2, up to about 10,000
// events. Unless $3 is true, it returns only receipts with events that were published from the table.
const storedAfterSQL = `
	WITH next AS (
		SELECT id, event_ids, positions,
		       sum(events) OVER (ORDER BY id ROWS UNBOUNDED PRECEDING) - events AS preceding_events
		FROM {schema}.outbox_receipt
		WHERE source = $1 AND id > $2 AND state = 'stored' AND ($3::boolean OR has_copies)
		ORDER BY id
		LIMIT 1000
	)
	SELECT id, event_ids, positions
	FROM next
	WHERE preceding_events < 10000
	ORDER BY id`

// readAlreadyPublished reads the deliveries that have been recorded since the oldest of the requests
// chose its events.
func (q Queue) readAlreadyPublished(ctx context.Context, session Session, requests []dueRequest) (alreadyPublished, error) {
	type row struct {
		ID        int64
		EventIDs  []string
		Positions []byte
	}

	afterID := int64(math.MaxInt64)
	hasRecovery := false

	for _, request := range requests {
		afterID = min(afterID, request.AfterID)
		hasRecovery = hasRecovery || !wire.IsRequestedCopy(string(request.Reason))
	}

	published := alreadyPublished{}

	for {
		page, err := collect[row](ctx, q.store, storedAfterSQL, q.source, afterID, hasRecovery)
		if err != nil || len(page) == 0 {
			return published, err
		}

		for _, r := range page {
			events, err := unpackEvents(r.EventIDs, r.Positions)
			if err != nil {
				return nil, err
			}

			for _, event := range events {
				published.add(ReasonRecover, event.ID)

				if wire.IsRequestedCopy(event.Republished) && event.Position.Timeline < session.Timeline {
					published.add(Reason(event.Republished), event.ID)
				}
			}

			afterID = r.ID
		}
	}
}

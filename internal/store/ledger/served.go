package ledger

import (
	"context"
	"math"

	"github.com/outbox-cdc/outbox-cdc/internal/wire"
)

// A request can become pointless before it is placed. Its event is then served, in one of two ways.
//
// A recovery or backfill is served by any message. Recover may choose a row whose message a crashed leader
// has published without writing the receipt. The next leader reads that message back and writes it.
//
// A copy, such as a replay, is served only by a copy for the same reason from an earlier timeline. The leader
// has placed and published it, and a failover has then lost the placement, but not the request. A copy from
// the current timeline belongs to another request: the operator has asked twice, and gets two.

// servedEvents are the served events, by the reason of the requests that they make pointless.
type servedEvents map[Reason]*IDSet

func (s servedEvents) add(reason Reason, id string) {
	if s[reason] == nil {
		s[reason] = new(IDSet)
	}

	s[reason].Add(id)
}

func (s servedEvents) contains(reason Reason, id string) bool {
	if reason == ReasonBackfill {
		reason = ReasonRecover
	}

	return s[reason] != nil && s[reason].Contains(id)
}

// storedAfterSQL returns the next stored receipts of source $1 after ID $2, up to about 10,000 events.
// Unless $3 is true, it returns only those with copies.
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

// readServed reads the receipts that have been stored since the oldest of the requests chose its events.
func (q OwedQueue) readServed(ctx context.Context, session Session, requests []dueRequest) (servedEvents, error) {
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

	served := servedEvents{}

	for {
		page, err := collect[row](ctx, q.store, storedAfterSQL, q.source, afterID, hasRecovery)
		if err != nil || len(page) == 0 {
			return served, err
		}

		for _, r := range page {
			events, err := unpackEvents(r.EventIDs, r.Positions)
			if err != nil {
				return nil, err
			}

			for _, event := range events {
				served.add(ReasonRecover, event.ID)

				if wire.IsRequestedCopy(event.Republished) && event.Position.Timeline < session.Timeline {
					served.add(Reason(event.Republished), event.ID)
				}
			}

			afterID = r.ID
		}
	}
}

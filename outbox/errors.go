package outbox

import (
	"errors"
	"fmt"
	"strings"

	"github.com/jackc/pgx/v5/pgconn"
)

// ErrInvalidEvent indicates that an event was rejected before anything was sent to PostgreSQL: a
// required field is missing, the ID is not a UUID, the topic or a header could never be published,
// the payload cannot be encoded as JSON, or it has text that PostgreSQL cannot store: a NUL character,
// invalid UTF-8 or an unpaired surrogate. Test for it with [errors.Is].
var ErrInvalidEvent = errors.New("invalid event")

// eventError attributes err to the event at the given index.
func eventError(index int, event Event, err error) error {
	return fmt.Errorf("append event %d (%.80q of %.80q/%.80q): %w",
		index, event.Type, event.AggregateType, event.AggregateID, err)
}

// insertError wraps a driver error, naming the event that caused it if possible.
func insertError(err error, events []Event, ids []string) error {
	if i, found := findRejected(err, events, ids); found {
		return eventError(i, events[i], err)
	}

	return fmt.Errorf("append %d events: %w", len(events), err)
}

// findRejected returns the index of the event that PostgreSQL rejected. PostgreSQL reports this only
// in prose, so the result is used for nothing but the error message.
func findRejected(err error, events []Event, ids []string) (index int, found bool) {
	if len(events) == 1 {
		return 0, true
	}

	detail := errorDetail(err)

	// A unique violation quotes the key, which is either the event ID or the aggregate version.
	for i, event := range events {
		versionKey := fmt.Sprintf("(%s, %s, %d, %s)",
			event.AggregateType, event.AggregateID, event.AggregateVersion, event.Type)

		if strings.Contains(detail, ids[i]) || strings.Contains(detail, versionKey) {
			return i, true
		}
	}

	return 0, false
}

// errorDetail returns the detail of a PostgreSQL error, as far as the driver exposes it.
func errorDetail(err error) string {
	var pgxErr *pgconn.PgError
	if errors.As(err, &pgxErr) {
		return pgxErr.Detail
	}

	// Matching lib/pq's error by its method avoids importing, and thereby registering, the driver.
	var pqErr interface{ ErrorWithDetail() string }
	if errors.As(err, &pqErr) {
		return pqErr.ErrorWithDetail()
	}

	return ""
}

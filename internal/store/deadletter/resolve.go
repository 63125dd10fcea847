package deadletter

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/outboxtable"
	"github.com/outbox-cdc/outbox-cdc/internal/store/statedb"
)

// Selection names the dead letters that an operator wants to list, retry or discard. The zero value
// selects all that are open, that is, unresolved. A held event, which merely waits behind a dead
// letter of its aggregate, is selected only by its number or its event ID.
type Selection struct {
	// Numbers are values of the column turn. An event that fails again gets a new row with the same number.
	Numbers []int64

	// An event ID stands for the oldest open row of that event.
	EventIDs []string

	AggregateType string
	AggregateID   string
}

// Len returns how many dead letters are named one by one.
func (s Selection) Len() int {
	return len(s.Numbers) + len(s.EventIDs)
}

// Resolution is why a row is no longer open.
type Resolution string

// The values of the column resolution.
const (
	// Retried means that the event has been delivered, or has become a new dead letter.
	Retried Resolution = "retried"

	// Discarded means that an operator has given the event up.
	Discarded Resolution = "discarded"

	// Lost means that neither the outbox row nor the dead letter's copy of it could be published.
	Lost Resolution = "lost"
)

// SelectionError is the cause of a [fault.Error] about dead letters that do not exist, or cannot be retried.
type SelectionError struct {
	Outbox definition.Outbox

	// Unretryable lists the numbers of those that [CheckRetryable] has rejected.
	Unretryable []string

	message string
}

// Error says what is wrong with the selection.
func (e *SelectionError) Error() string { return e.message }

func notFoundError(outbox definition.Outbox, message string) error {
	return fault.NewOperator(fault.CodeDeadLetterMissing, "", "", &SelectionError{Outbox: outbox, message: message})
}

// selectedSQL selects the IDs of the open rows of a [Selection], given its args. The three branches
// select by aggregate (or all, if @keys is NULL), by number, and by event ID.
const selectedSQL = `
	SELECT id
	FROM {dead_letters}
	WHERE resolved_at IS NULL AND split_part(source, '/', 2) = @source::text
	  AND NOT @is_named::boolean AND reason_code <> 'held'
	  AND (@keys::bigint[] IS NULL OR aggregate_key = ANY (@keys::bigint[]))
	UNION
	SELECT id
	FROM {dead_letters}
	WHERE resolved_at IS NULL AND split_part(source, '/', 2) = @source::text
	  AND @is_named::boolean AND turn = ANY (@numbers::bigint[])
	UNION
	SELECT (array_agg(id ORDER BY turn))[1]
	FROM {dead_letters}
	WHERE resolved_at IS NULL AND split_part(source, '/', 2) = @source::text
	  AND @is_named::boolean AND event_id = ANY (@event_ids::text[])
	GROUP BY event_id`

func (s Selection) args(outbox definition.Outbox) pgx.NamedArgs {
	var keys []int64

	if s.AggregateID != "" {
		aggregate := outboxtable.Selection{AggregateType: s.AggregateType, AggregateID: s.AggregateID}

		for _, reading := range aggregate.Readings() {
			keys = append(keys, int64(keyOf([]byte(reading.AggregateType), []byte(reading.AggregateID))))
		}
	}

	return pgx.NamedArgs{
		"source":    outbox.Source,
		"is_named":  s.Len() > 0,
		"keys":      keys,
		"numbers":   s.Numbers,
		"event_ids": s.EventIDs,
	}
}

// Decided is a row that an operator has just queued, discarded or deleted.
type Decided struct {
	RowID int64

	// EventID is empty if the event has none.
	EventID string

	// Number selects the event even after it has failed again.
	Number int64
}

// requireMatches fails unless each number, event ID and aggregate in the selection matches one of the
// rows. Comparing counts would not do, because a number and an event ID can select the same row.
func (s Selection) requireMatches(outbox definition.Outbox, rows []Decided) error {
	hasNumber := map[int64]bool{}
	hasEventID := map[string]bool{}

	for _, row := range rows {
		hasNumber[row.Number] = true
		hasEventID[row.EventID] = true
	}

	unmatched := 0

	for _, number := range s.Numbers {
		if !hasNumber[number] {
			unmatched++
		}
	}

	for _, id := range s.EventIDs {
		if !hasEventID[id] {
			unmatched++
		}
	}

	switch {
	case unmatched > 0:
		return notFoundError(outbox, fmt.Sprintf("%d of the %d dead letters are not open; nothing was changed", unmatched, s.Len()))
	case s.AggregateID != "" && len(rows) == 0:
		return notFoundError(outbox, fmt.Sprintf("aggregate %s/%s has no open dead letter", s.AggregateType, s.AggregateID))
	default:
		return nil
	}
}

const (
	queueSQL = `
		UPDATE {dead_letters}
		SET is_queued = true
		WHERE resolved_at IS NULL AND id = ANY (ARRAY(` + selectedSQL + `))
		RETURNING id, coalesce(event_id, ''), turn`

	// discardSQL includes the other open rows of the selected events, which a replay can have added.
	discardSQL = `
		WITH selected AS (` + selectedSQL + `)
		UPDATE {dead_letters}
		SET resolved_at = now(), resolution = 'discarded'
		WHERE resolved_at IS NULL AND id = ANY (ARRAY(
			SELECT id FROM selected
			UNION
			SELECT other.id
			FROM selected
			JOIN {dead_letters} d USING (id)
			JOIN {dead_letters} other ON other.event_id = d.event_id AND other.aggregate_key IS NOT DISTINCT FROM d.aggregate_key
			WHERE split_part(other.source, '/', 2) = @source::text))
		RETURNING id, coalesce(event_id, ''), turn`
)

// Queue marks dead letters for a retry by the leader, and returns them. It fails if the selection
// names a dead letter that is not open; the caller must then roll tx back.
func Queue(ctx context.Context, tx pgx.Tx, outbox definition.Outbox, selection Selection) ([]Decided, error) {
	return decide(ctx, tx, outbox, selection, queueSQL)
}

// Discard is like [Queue], but resolves the dead letters without publishing them.
func Discard(ctx context.Context, tx pgx.Tx, outbox definition.Outbox, selection Selection) ([]Decided, error) {
	return decide(ctx, tx, outbox, selection, discardSQL)
}

func decide(ctx context.Context, tx pgx.Tx, outbox definition.Outbox, selection Selection, statement string) ([]Decided, error) {
	rows, _ := tx.Query(ctx, withTable(statement, outbox), selection.args(outbox)) // CollectRows returns the error.

	decided, err := pgx.CollectRows(rows, pgx.RowToStructByPos[Decided])
	if err != nil {
		return nil, fmt.Errorf("update dead letters: %w", err)
	}

	return decided, selection.requireMatches(outbox, decided)
}

// Attempt is one row of a dead letter. Each failed retry adds one.
type Attempt struct {
	RowID  int64
	Number int64

	// Source has the form of [Batch.Source].
	Source   string
	Position string

	// Resolution is empty while the row is open.
	Resolution Resolution
}

// PositionIn returns the position of the attempt, or the zero position if it was made in another cluster.
func (a Attempt) PositionIn(systemID string) decode.Position {
	position, err := decode.ParsePosition(a.Position)
	if err != nil || !strings.HasPrefix(a.Source, systemID+"/") {
		return decode.Position{}
	}

	return position
}

const attemptsSQL = `
	SELECT id, turn, source, position, coalesce(resolution, '')
	FROM {dead_letters}
	WHERE turn = ANY ($1::bigint[])
	ORDER BY id`

// ReadAttempts returns all rows of some dead letters by number, oldest first.
func ReadAttempts(ctx context.Context, conn statedb.Conn, outbox definition.Outbox, deadLetters []Decided) (map[int64][]Attempt, error) {
	rows, _ := conn.Query(ctx, withTable(attemptsSQL, outbox), statedb.BinaryMode, NumbersOf(deadLetters)) // CollectRows returns the error.

	attempts, err := pgx.CollectRows(rows, pgx.RowToStructByPos[Attempt])
	if err != nil {
		return nil, fmt.Errorf("read dead letters: %w", err)
	}

	byNumber := map[int64][]Attempt{}
	for _, attempt := range attempts {
		byNumber[attempt.Number] = append(byNumber[attempt.Number], attempt)
	}

	return byNumber, nil
}

// NumbersOf returns the number of each dead letter.
func NumbersOf(deadLetters []Decided) []int64 {
	numbers := make([]int64, len(deadLetters))
	for i, deadLetter := range deadLetters {
		numbers[i] = deadLetter.Number
	}

	return numbers
}

const (
	// resolveAllSQL is needed because a trigger keeps an open row from being deleted.
	resolveAllSQL = `UPDATE {dead_letters} SET resolved_at = now() WHERE resolved_at IS NULL AND split_part(source, '/', 2) = $1::text`

	eraseSQL = `DELETE FROM {dead_letters} WHERE split_part(source, '/', 2) = $1::text`
)

// Erase deletes the dead letters of an outbox, whether open or resolved.
func Erase(ctx context.Context, conn *pg.Conn, outbox definition.Outbox) error {
	return pgx.BeginFunc(ctx, conn, func(tx pgx.Tx) error {
		if err := pg.Exec(ctx, tx, "close dead letters", withTable(resolveAllSQL, outbox), outbox.Source); err != nil {
			return err
		}

		return pg.Exec(ctx, tx, "delete dead letters", withTable(eraseSQL, outbox), outbox.Source)
	})
}

const (
	deletedSQL = `
		SELECT id, coalesce(event_id, ''), turn
		FROM {dead_letters}
		WHERE resolved_at IS NULL AND is_deleted AND split_part(source, '/', 2) = $1::text`

	removeCopiesSQL = `UPDATE {dead_letters} SET event = NULL WHERE turn = ANY ($1::bigint[]) AND event IS NOT NULL`
)

// ListDeleted returns the open rows that someone has tried to delete with SQL. A trigger has put them back.
func ListDeleted(ctx context.Context, conn *pg.Conn, outbox definition.Outbox) ([]Decided, error) {
	deleted, err := pg.Collect[Decided](ctx, conn, withTable(deletedSQL, outbox), outbox.Source)
	if err != nil {
		return nil, fmt.Errorf("read dead letters: %w", err)
	}

	return deleted, nil
}

// RemoveCopies removes the copies of the events from some dead letters, by number.
func RemoveCopies(ctx context.Context, tx pgx.Tx, outbox definition.Outbox, numbers []int64) error {
	return pg.Exec(ctx, tx, "remove the payloads of dead letters", withTable(removeCopiesSQL, outbox), numbers)
}

const forgetEventIDsSQL = `
	UPDATE {dead_letters}
	SET event_id = NULL
	WHERE resolved_at IS NULL AND split_part(source, '/', 2) = $1::text`

// ForgetEventIDs separates the open rows from the outbox table, after that has been replaced by one that issues the
// same IDs again. A retry then uses the copy instead of an unrelated row, and a discard gives up no such row.
func ForgetEventIDs(ctx context.Context, conn *pg.Conn, outbox definition.Outbox) error {
	return pg.Exec(ctx, conn, "update the dead letters of the former table", withTable(forgetEventIDsSQL, outbox), outbox.Source)
}

// Prune applies the retention period to dead letters. Each contains a copy of its outbox row, whose
// payload would otherwise be kept forever. Prune removes the copies of the events that were resolved
// longer ago than retention. The dead letters themselves stay, as a record of what has happened.
//
// neededSQL is a query for the IDs of events whose copies must be kept regardless.
func Prune(ctx context.Context, conn *pg.Conn, outbox definition.Outbox, retention time.Duration, neededSQL string) error {
	statement := strings.Replace(withTable(pruneSQL, outbox), "{needed}", neededSQL, 1)

	return pg.Exec(ctx, conn, "remove the payloads of resolved dead letters", statement, outbox.Source, retention.Seconds())
}

// pruneSQL takes the outbox's source name ($1) and the retention in seconds ($2). The column event is
// the copy. An event that has failed repeatedly has several rows with the same value of turn, and all
// of them keep their copies until the last one has expired.
const pruneSQL = `
	WITH expired AS (
		SELECT unnest(array_agg(id)) AS id
		FROM {dead_letters}
		WHERE split_part(source, '/', 2) = $1::text AND event IS NOT NULL
		GROUP BY turn
		HAVING max(coalesce(resolved_at, 'infinity')) < now() - make_interval(secs => $2)
		EXCEPT
		SELECT id FROM {dead_letters} WHERE event_id IN ({needed})
	)
	UPDATE {dead_letters}
	SET event = NULL
	WHERE id = ANY (ARRAY(SELECT id FROM expired))`

package suggest

import (
	"context"
	"fmt"
	"regexp"
	"slices"
	"strings"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
)

// chooseBackfill adds the flag that says which existing rows setup publishes. A table that a poller
// has served usually has a column such as sent_at or status, which becomes --backfill-where 'sent_at
// IS NULL'. A row is skipped only if every such column says that it was sent. If the meaning of a
// column is unclear, the command gets a placeholder for the user to replace.
func (s *suggester) chooseBackfill(ctx context.Context) error {
	rows, err := s.sample(ctx, hasRowsSQL, &catalog.Column{})
	if err != nil || len(rows) == 0 {
		return err
	}

	columns := s.findStateColumns(isClearlyState)

	// A flag such as sent_to_broker may contradict an unambiguous column such as delivered_at.
	possible := s.findStateColumns(mentionsSending)
	isAmbiguousFlag := func(column catalog.Column) bool {
		return column.Category == catalog.CategoryBoolean && !isClearlyState(definition.NormalizeName(column.Name))
	}

	if len(columns) == 0 || slices.ContainsFunc(possible, isAmbiguousFlag) {
		columns = possible
	}

	if len(columns) == 0 {
		s.Command = s.Command.With("backfill", unknownBackfill)
		s.note("no column shows which rows were sent, so the choice is yours: " +
			"--backfill all publishes the existing rows, and --backfill none skips them")

		return nil
	}

	var conditions []string

	for _, column := range columns {
		condition, err := s.pendingCondition(ctx, &column)
		if err != nil {
			return err
		}

		if condition == unknownCondition {
			s.Command = s.Command.With("backfill-where", condition)
			s.note("replace %s with the condition on column %s that selects the unsent rows, or with true for all rows",
				condition, pg.ReadableIdentifier(column.Name))

			return nil
		}

		conditions = append(conditions, condition)
	}

	condition := strings.Join(conditions, " OR ")

	s.Command = s.Command.With("backfill-where", condition)
	s.note("the suggested command publishes the existing rows where %s, and skips the others", condition)

	return nil
}

// unknownCondition stands for a condition that only the user can write. It is not valid SQL for any
// table, so the command fails unless it is replaced.
const unknownCondition = "<CONDITION>"

// unknownBackfill likewise stands for a choice that only the user can make.
const unknownBackfill = "<all|none>"

var (
	// sentWords describe a row that a poller has published. They occur in column names and as statuses.
	sentWords = []string{
		"sent", "published", "processed", "dispatched", "delivered", "relayed",
		"completed", "completion", "succeeded", "success", "done",
	}

	pendingWords = []string{
		"pending", "new", "created", "scheduled", "queued", "ready", "waiting", "unsent", "unpublished",
		"processing", "sending", "publishing", "inprogress", "retry", "retrying",
	}
)

const hasRowsSQL = `SELECT '' FROM {table} LIMIT 1`

// findStateColumns returns the columns with a matching name in which a poller may record that it has sent a row.
func (s *suggester) findStateColumns(matches func(name string) bool) (columns []catalog.Column) {
	for _, column := range s.request.Table.Columns {
		// A time that every row has from its insert cannot tell sent rows from unsent ones.
		isCreationTime := column.Category == catalog.CategoryDateTime && (column.NotNull || column.HasDefault)

		if matches(definition.NormalizeName(column.Name)) && !isCreationTime {
			columns = append(columns, column)
		}
	}

	return columns
}

func isClearlyState(name string) bool {
	return isSentMarker(name) || isStatus(name)
}

var (
	sentPattern = strings.Join(sentWords, "|")

	// These match normalized column names. Only the first two have a clear meaning: an order_status
	// of "delivered" says nothing about the event.
	isSentMarker    = regexp.MustCompile(`^(is)?(` + sentPattern + `)(at|on|date|time)?(utc)?$`).MatchString
	isStatus        = regexp.MustCompile(`^(outbox|message|event|publish|processing|dispatch|delivery|send|relay)?(status|state)(name)?$`).MatchString
	mentionsSending = regexp.MustCompile(sentPattern + `|pending|status|state$`).MatchString
)

const statusesSQL = `SELECT DISTINCT coalesce({column}::text, 'NULL') FROM {table} ORDER BY 1 LIMIT 20`

// pendingCondition returns the SQL condition for unsent rows, or unknownCondition.
func (s *suggester) pendingCondition(ctx context.Context, column *catalog.Column) (string, error) {
	name := pg.ReadableIdentifier(column.Name)
	isMarker := isSentMarker(definition.NormalizeName(column.Name))

	switch {
	case !isClearlyState(definition.NormalizeName(column.Name)):
		return unknownCondition, nil
	case isMarker && column.Category == catalog.CategoryDateTime:
		return s.timeCondition(ctx, column)
	case isMarker && column.Category == catalog.CategoryBoolean:
		return name + " IS NOT TRUE", nil
	}

	statuses, err := s.sample(ctx, statusesSQL, column)
	if err != nil {
		return "", err
	}

	isNotBit := func(status string) bool { return status != "0" && status != "1" }
	if isMarker && !slices.ContainsFunc(statuses, isNotBit) {
		return name + " = '0'", nil
	}

	return statusCondition(name, statuses), nil
}

const (
	// placeholderTimesSQL finds the zero times of Go, .NET and Unix, which stand for NULL.
	placeholderTimesSQL = `SELECT '' FROM {table} WHERE {column}::text < '1971' LIMIT 1`

	failedRowsSQL = `SELECT '' FROM {table} WHERE {column} IS NOT NULL AND %s::text <> '' LIMIT 1`
)

var isErrorText = regexp.MustCompile(`^(last)?(error|exception)(message|text)?$`).MatchString

// timeCondition is pendingCondition for a column such as sent_at, where NULL normally means unsent. It
// returns unknownCondition if a row has a value without having been sent: a zero time, or a time
// together with an error message, as written by pollers that also set the column when they give up.
func (s *suggester) timeCondition(ctx context.Context, column *catalog.Column) (string, error) {
	counterexamples := []string{placeholderTimesSQL}
	for _, failure := range s.findStateColumns(isErrorText) {
		counterexamples = append(counterexamples, fmt.Sprintf(failedRowsSQL, pg.QuoteIdentifier(failure.Name)))
	}

	for _, query := range counterexamples {
		if rows, err := s.sample(ctx, query, column); err != nil || len(rows) > 0 {
			return unknownCondition, err
		}
	}

	return pg.ReadableIdentifier(column.Name) + " IS NULL", nil
}

// statusCondition excludes the statuses that mean sent. Whether rows with a status such as "failed"
// or 2 should be published is for the user to decide.
func statusCondition(column string, statuses []string) string {
	var sent []string

	for _, status := range statuses {
		switch word := definition.NormalizeName(status); {
		case slices.Contains(sentWords, word):
			sent = append(sent, pg.QuoteLiteral(status))
		case !slices.Contains(pendingWords, word):
			return unknownCondition
		}
	}

	// A list of the pending statuses would skip a row that has become "failed" by the time of the setup.
	if len(sent) == 0 {
		return "true"
	}

	return fmt.Sprintf("%s NOT IN (%s)", column, strings.Join(sent, ", "))
}

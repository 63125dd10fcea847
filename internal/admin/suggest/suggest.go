package suggest

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
)

// sampleTimeout limits each query that reads the table.
const sampleTimeout = 30 * time.Second

// Request describes an attempt to set up an existing table.
type Request struct {
	// Command is what the user ran, and Outbox the configuration that resulted from it.
	Command definition.Command
	Outbox  definition.Outbox

	// Table describes Outbox.Table. It is required.
	Table *catalog.Table

	// ChooseSubjects and ChooseBackfill ask for --stream-subjects and for a backfill flag, if the
	// table needs them.
	ChooseSubjects bool
	ChooseBackfill bool

	// KeepMapping limits the suggestion to the backfill.
	KeepMapping bool

	// StreamSubjects are those that the stream has, or that the user has asked for.
	StreamSubjects []string
}

// Suggestion is a command to try next.
type Suggestion struct {
	Command definition.Command

	// Outbox is the configuration that results from Command.
	Outbox definition.Outbox

	notes []string
}

// Explain appends the choices that the user has to review to the description of a problem.
func (s Suggestion) Explain(problem string) string {
	return strings.Join(append([]string{problem}, s.notes...), "; ")
}

// Setup completes the command of a request. It keeps those of the user's choices that fit the table.
func Setup(ctx context.Context, conn *pg.Conn, request Request) (Suggestion, error) {
	s := &suggester{
		Suggestion: Suggestion{Command: request.Command, Outbox: request.Outbox},
		conn:       conn,
		request:    request,
	}

	var steps []func(context.Context) error
	if !request.KeepMapping {
		steps = append(steps, s.chooseColumns, s.chooseSubject, s.choosePayloadType, s.chooseTimeFormat)
	}
	if request.ChooseBackfill {
		steps = append(steps, s.chooseBackfill)
	}

	for _, step := range steps {
		if err := step(ctx); err != nil {
			return Suggestion{}, fmt.Errorf("suggest a setup for %s: %w", request.Outbox.Table, err)
		}
	}

	return s.Suggestion, nil
}

// suggester holds the state of one call of Setup.
type suggester struct {
	Suggestion

	conn    *pg.Conn
	request Request
}

func (s *suggester) note(format string, args ...any) {
	s.notes = append(s.notes, fmt.Sprintf(format, args...))
}

// column returns the column that a field is mapped to so far, or nil if the table has none.
func (s *suggester) column(field decode.Field) *catalog.Column {
	return s.request.Table.Column(s.Outbox.Columns.Column(field))
}

// sample runs a query for one text value per row, after substituting {table} and {column}.
func (s *suggester) sample(ctx context.Context, query string, column *catalog.Column) ([]string, error) {
	ctx, cancel := context.WithTimeout(ctx, sampleTimeout)
	defer cancel()

	names := strings.NewReplacer("{table}", s.Outbox.Table.Sanitize(), "{column}", pg.QuoteIdentifier(column.Name))

	rows, _ := s.conn.Query(ctx, names.Replace(query)) // CollectRows returns the error.

	return pgx.CollectRows(rows, pgx.RowTo[string])
}

package store

import (
	"context"
	"fmt"
	"maps"
	"strings"

	"github.com/jackc/pglogrepl"
	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
)

// DeadLetterTable is the name of the table, in the schema of the outbox.
const DeadLetterTable = "outbox_dead_letter"

func (o Outbox) deadLetters() string {
	return decode.TableName{Schema: o.Table.Schema, Name: DeadLetterTable}.String()
}

// DeadLetter is an event that is to be stored instead of published.
type DeadLetter struct {
	Source  string // <system identifier>/<name>
	Event   *decode.Event
	Subject string // empty if there is none
	// ReasonCode and Reason say what is wrong. They never hold a payload.
	ReasonCode, Reason string
	// Slot and WalsenderPID show that the caller still reads the slot.
	Slot         string
	WalsenderPID uint32
}

// storeDeadLettersSQL is a single statement, so that a frozen process leaves no transaction open.
//
// The commit waits for the disk and for synchronous standbys, unless any name is accepted as such
// a standby: our own walsender might then be chosen, and would never confirm this commit. A
// conflict updates the row so that a repeated call waits in the same way.
//
// Values travel as bytea because those of an SQL_ASCII database need not be valid UTF-8.
const storeDeadLettersSQL = `
	WITH letter AS (
		SELECT DISTINCT ON (position) *
		FROM unnest(@positions::text[], @event_ids::text[], @subjects::text[], @codes::text[], @reasons::text[])
			WITH ORDINALITY l (position, event_id, subject, reason_code, reason, n)
		ORDER BY position, n
	), copied AS (
		SELECT n, jsonb_object_agg(name, convert_from(value, @encoding::name)) AS event
		FROM unnest(@letters::bigint[], @columns::text[], @values::bytea[]) v (n, name, value)
		GROUP BY n
	)
	INSERT INTO {dead_letters} AS d (source, position, event_id, subject, event, reason_code, reason, attempts)
	SELECT @source::text, l.position, nullif(l.event_id, ''), nullif(l.subject, ''), copied.event, l.reason_code, l.reason,
		CASE WHEN l.event_id = '' THEN 1 ELSE
			row_number() OVER (PARTITION BY l.event_id ORDER BY n) + (
				SELECT count(*) FILTER (WHERE earlier.position NOT IN (SELECT position FROM letter))
				FROM {dead_letters} earlier
				WHERE earlier.event_id = l.event_id)
		END
	FROM letter l
	LEFT JOIN copied USING (n)
	CROSS JOIN set_config('synchronous_commit',
		CASE WHEN current_setting('synchronous_standby_names') LIKE '%*%' THEN 'local' ELSE 'on' END, true)
	WHERE EXISTS (SELECT FROM pg_replication_slots WHERE slot_name = @slot::text AND active_pid = @pid::bigint)
	ORDER BY n
	ON CONFLICT (source, position) DO UPDATE SET reason_code = d.reason_code`

// StoreDeadLetters stores letters atomically, durably and in order, once per source and position.
// All must have the same Source, Slot and WalsenderPID. It changes no session setting.
//
// It returns an LSN at or after the commit: a standby that has replayed that far has the letters.
// The error is transient if another process now reads the slot.
func (o Outbox) StoreDeadLetters(ctx context.Context, conn *pgx.Conn, letters []DeadLetter) (pglogrepl.LSN, error) {
	if len(letters) == 0 {
		return flushedLSN(ctx, conn)
	}

	args := o.deadLetterArgs(letters)

	args["encoding"] = "UTF8"
	if conn.PgConn().ParameterStatus("server_encoding") == "SQL_ASCII" {
		args["encoding"] = "SQL_ASCII"
	}

	// This mode sends binary parameters, and plans each execution for the table's current size.
	query := strings.ReplaceAll(storeDeadLettersSQL, "{dead_letters}", o.deadLetters())
	stored, err := conn.Exec(ctx, query, pgx.QueryExecModeCacheDescribe, args)
	if err != nil {
		return 0, fmt.Errorf("store dead letters from position %s: %w", letters[0].Event.Position, err)
	}

	if stored.RowsAffected() == 0 {
		return 0, fault.NewTransient("another process reads slot "+letters[0].Slot, "", nil)
	}

	return flushedLSN(ctx, conn)
}

// deadLetterArgs transposes letters into the arrays that storeDeadLettersSQL takes.
func (o Outbox) deadLetterArgs(letters []DeadLetter) pgx.NamedArgs {
	var (
		positions, eventIDs, subjects, codes, reasons []string

		// These have one element per value.
		numbers []int
		columns []string
		values  [][]byte
	)

	for i, letter := range letters {
		event := letter.Event

		positions = append(positions, event.Position.String())
		eventIDs = append(eventIDs, valid(string(event.Value(decode.FieldEventID))))
		subjects = append(subjects, valid(letter.Subject))
		codes = append(codes, letter.ReasonCode)
		reasons = append(reasons, valid(letter.Reason))

		for column, value := range o.values(event) {
			numbers = append(numbers, i+1)
			columns = append(columns, column)
			values = append(values, value)
		}
	}

	return pgx.NamedArgs{
		"source": letters[0].Source, "slot": letters[0].Slot, "pid": int64(letters[0].WalsenderPID),
		"positions": positions, "event_ids": eventIDs, "subjects": subjects, "codes": codes, "reasons": reasons,
		"letters": numbers, "columns": columns, "values": values,
	}
}

// values returns the values that a dead letter copies from its event, by column name. It leaves
// out NULL. The payload of an oversized event is nil, and becomes the JSON null that marks a copy
// as incomplete.
func (o Outbox) values(event *decode.Event) map[string][]byte {
	values := make(map[string][]byte, decode.NumFields)

	for field := range decode.Field(decode.NumFields) {
		values[o.Columns.Column(field)] = event.Value(field)
	}

	for i, extra := range o.Columns.Extra() {
		values[extra.Column] = event.Extra(i)
	}

	maps.DeleteFunc(values, func(_ string, value []byte) bool { return value == nil })

	if event.OversizedBytes > 0 {
		values[o.Columns.Column(decode.FieldPayload)] = nil
	}

	return values
}

func valid(text string) string { return strings.ToValidUTF8(text, "?") }

// flushedLSN returns a WAL position behind everything that is committed.
func flushedLSN(ctx context.Context, conn *pgx.Conn) (lsn pglogrepl.LSN, err error) {
	var text string
	if err = conn.QueryRow(ctx, "SELECT pg_current_wal_flush_lsn()::text").Scan(&text); err == nil {
		lsn, err = pglogrepl.ParseLSN(text)
	}
	if err != nil {
		return 0, fmt.Errorf("read the end of the WAL: %w", err)
	}
	return lsn, nil
}

// DeadLettersFrom returns the positions of all dead letters of a source ("<system identifier>/<name>") whose commit LSN is
// fromLSN or higher, and a WAL position behind all their commits.
func (o Outbox) DeadLettersFrom(ctx context.Context, conn *pgx.Conn, source string, fromLSN pglogrepl.LSN) (
	positions map[decode.Position]bool, storedLSN pglogrepl.LSN, err error,
) {
	positions = map[decode.Position]bool{}
	var text string
	rows, err := conn.Query(ctx, "SELECT position FROM "+o.deadLetters()+
		" WHERE source = $1::text AND split_part(position, ':', 2)::pg_lsn >= $2::text::pg_lsn", source, fromLSN.String())
	if err == nil {
		_, err = pgx.ForEachRow(rows, []any{&text}, func() error {
			position, err := decode.ParsePosition(text)
			positions[position] = true
			return err
		})
	}
	if err != nil {
		return nil, 0, fmt.Errorf("read dead letters from %s: %w", fromLSN, err)
	}
	storedLSN, err = flushedLSN(ctx, conn)
	return positions, storedLSN, err
}

// ofSource chooses the dead letters of an outbox by its name in the stream, which is $1.
const (
	ofSource     = "split_part(source, '/', 2) = $1::text"
	openOfSource = "resolved_at IS NULL AND " + ofSource
)

// CountDeadLetters returns how many dead letters of an outbox are open.
func (o Outbox) CountDeadLetters(ctx context.Context, conn *pgx.Conn, sourceName string) (count int64, err error) {
	if err := conn.QueryRow(ctx, "SELECT count(*) FROM "+o.deadLetters()+" WHERE "+openOfSource, sourceName).Scan(&count); err != nil {
		return 0, fmt.Errorf("count dead letters: %w", err)
	}
	return count, nil
}

package store

import (
	"context"
	"fmt"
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

// durably makes a commit wait for the disk and for synchronous standbys. If any name is accepted as such a standby,
// our own walsender may be the one. It would never confirm this commit.
const durably = `set_config('synchronous_commit',
	CASE WHEN current_setting('synchronous_standby_names') LIKE '%*%' THEN 'local' ELSE 'on' END, true)`

// StoreDeadLetter stores an event durably, once for each source and position. It returns a WAL position
// behind the commit: a standby that has replayed up to there has the dead letter. The error is
// transient if another process reads the slot by now.
func (o Outbox) StoreDeadLetter(ctx context.Context, conn *pgx.Conn, d DeadLetter) (storedLSN pglogrepl.LSN, err error) {
	const noEncoding = "SQL_ASCII" // such a database takes any bytes, if the client says the same
	if conn.PgConn().ParameterStatus("server_encoding") == noEncoding {
		if _, err := conn.Exec(ctx, "SET client_encoding = '"+noEncoding+"'"); err != nil {
			return 0, fmt.Errorf("set client_encoding: %w", err)
		}
	}
	columns, values := o.values(d.Event)
	// A single statement, so that a process that freezes here leaves no transaction open.
	stored, err := conn.Exec(ctx, `
		INSERT INTO `+o.deadLetters()+` AS d (source, position, event_id, subject, event, reason_code, reason, attempts)
		SELECT $1::text, $2::text, nullif($3::text, ''), nullif($4::text, ''), nullif(jsonb_object($5::text[], $6::text[]), '{}'),
			$7::text, $8::text, 1 + (SELECT count(*) FROM `+o.deadLetters()+` WHERE event_id = $3::text AND position <> $2::text)
		FROM pg_replication_slots, `+durably+`
		WHERE slot_name = $9::text AND active_pid = $10::bigint
		ON CONFLICT (source, position) DO UPDATE SET reason_code = d.reason_code`,
		d.Source, d.Event.Position.String(), valid(string(d.Event.Value(decode.FieldEventID))), valid(d.Subject), columns, values,
		d.ReasonCode, valid(d.Reason), d.Slot, int64(d.WalsenderPID))
	if err != nil {
		return 0, fmt.Errorf("store dead letter for position %s: %w", d.Event.Position, err)
	}
	if stored.RowsAffected() == 0 {
		return 0, fault.NewTransient("another process reads slot "+d.Slot, "", nil)
	}
	return flushedLSN(ctx, conn)
}

// values returns the mapped columns of an event with their text. It leaves out NULL.
func (o Outbox) values(e *decode.Event) (columns, values []string) {
	add := func(column string, value []byte) {
		if value != nil {
			columns, values = append(columns, column), append(values, string(value))
		}
	}
	for i := range decode.NumFields {
		add(o.Columns.Column(decode.Field(i)), e.Value(decode.Field(i)))
	}
	for i, extra := range o.Columns.Extra() {
		add(extra.Column, e.Extra(i))
	}
	return columns, values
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

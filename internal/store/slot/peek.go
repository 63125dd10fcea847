package slot

import (
	"context"
	"fmt"
	"math"

	"github.com/jackc/pglogrepl"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/replication"
)

// outboxRelationsSQL selects the OIDs of the table @outbox and of its partitions.
const outboxRelationsSQL = `
	SELECT to_regclass(@outbox::text)::oid
	UNION
	SELECT relid::oid FROM pg_partition_tree(to_regclass(@outbox::text))`

const isOutboxRelationSQL = `
	SELECT to_regclass(@outbox::text) IS NOT NULL,
	       coalesce(@relation::oid IN (` + outboxRelationsSQL + `), false)`

// IsOutboxRelation reports whether a relation in the WAL contains rows of the outbox table: as one
// of its partitions, or as the table itself under a former name.
func IsOutboxRelation(ctx context.Context, conn *pg.Conn, table decode.TableName, relation decode.Relation) (bool, error) {
	var tableExists, matches bool

	args := pgx.StrictNamedArgs{"outbox": table.Sanitize(), "relation": relation.OID}
	if err := conn.QueryRow(ctx, isOutboxRelationSQL, args).Scan(&tableExists, &matches); err != nil {
		return false, fmt.Errorf("look up relation %s: %w", relation.Table(), err)
	}

	// The relation may be the renamed outbox, so its rows must not be ignored.
	if !tableExists {
		message := fmt.Sprintf("table %s does not exist, and the publication includes %s", table, relation.Table())

		return false, fault.NewOperator(fault.CodeTableMissing, message, "", nil)
	}

	return matches, nil
}

// session is an additional connection that decodes a slot. PostgreSQL drops a temporary slot when
// its session ends, and at any error in it.
type session struct {
	*pg.Conn

	// hasIgnoredPublication is set by the warning with which PostgreSQL 18 omits the rows of a publication
	// that it cannot find. Earlier versions fail.
	hasIgnoredPublication bool
}

// openSession connects to the same server as conn. The caller must release the session.
func openSession(ctx context.Context, conn *pg.Conn) (*session, error) {
	s := &session{}

	// Such a database may contain invalid UTF-8, which the server would refuse to decode for a UTF-8 client.
	keepEncoding := func(connConfig *pgx.ConnConfig) error {
		if conn.PgConn().ParameterStatus("server_encoding") == "SQL_ASCII" {
			connConfig.RuntimeParams["client_encoding"] = "SQL_ASCII"
		}

		return nil
	}

	var err error
	if s.Conn, err = conn.Another(ctx, s.configure, keepEncoding); err != nil {
		return nil, err
	}

	return s, nil
}

func (s *session) configure(connConfig *pgx.ConnConfig) error {
	connConfig.OnNotice = func(_ *pgconn.PgConn, notice *pgconn.Notice) {
		warning := replication.NoticeError{SQLState: notice.Code, SourceFile: notice.File}
		if warning.SkipsPublication() {
			s.hasIgnoredPublication = true
		}
	}

	// The planner expects a handful of messages. A nested loop over a real backlog takes minutes.
	connConfig.RuntimeParams["enable_nestloop"] = "off"
	connConfig.RuntimeParams["jit"] = "off"

	return nil
}

// temporaryName returns a slot name that no other session uses.
func (s *session) temporaryName() string {
	return fmt.Sprintf("outbox_cdc_%d", s.PgConn().PID())
}

const copySQL = `SELECT pg_copy_logical_replication_slot($1::text::name, $2::text::name, $3::boolean)`

// copyTemporarily makes a copy of a slot that lasts as long as the session, and returns its name.
func (s *session) copyTemporarily(ctx context.Context, name string) (string, error) {
	if _, err := s.Exec(ctx, copySQL, name, s.temporaryName(), true); err != nil {
		return "", fmt.Errorf("copy slot %s: %w", name, err)
	}

	return s.temporaryName(), nil
}

// decodingResult explains the result of a statement that has decoded a slot.
func (s *session) decodingResult(outbox definition.Outbox, err error) error {
	if s.hasIgnoredPublication {
		return tooOldError(outbox, nil)
	}
	if err != nil {
		return fmt.Errorf("read slot %s: %w", outbox.Slot, classifyPeekError(outbox, err))
	}

	return nil
}

// Visitor receives the ID of an event, and the LSN of its commit.
type Visitor func(eventID string, commitLSN pglogrepl.LSN)

// Peek calls visit with each event that the outbox's slot has yet to deliver, as far as the
// WAL is flushed. visit may use conn. [IsUnreadable] may be true of the error.
//
// The slot must not be in use, or the error has SQLSTATE object_in_use. No forwarder can start
// until Peek returns.
func Peek(ctx context.Context, conn *pg.Conn, outbox definition.Outbox, visit Visitor) error {
	s, err := openSession(ctx, conn)
	if err != nil {
		return err
	}
	defer s.Release(ctx)

	return s.peek(ctx, conn, outbox, outbox.Slot, endOfWAL, visit)
}

// PeekCopy is like [Peek], but reads a temporary copy, so it does not disturb a running forwarder.
// If the server has no free slot, the error has SQLSTATE configuration_limit_exceeded.
func PeekCopy(ctx context.Context, conn *pg.Conn, outbox definition.Outbox, visit Visitor) error {
	return PeekCopyUpTo(ctx, conn, outbox, endOfWAL, visit)
}

// endOfWAL lets a peek continue as far as the WAL is flushed.
const endOfWAL pglogrepl.LSN = math.MaxInt64

// PeekCopyUpTo is like [PeekCopy], but stops after the commit that begins at or spans an LSN.
func PeekCopyUpTo(ctx context.Context, conn *pg.Conn, outbox definition.Outbox, lsn pglogrepl.LSN, visit Visitor) error {
	s, err := openSession(ctx, conn)
	if err != nil {
		return err
	}
	defer s.Release(ctx)

	name, err := s.copyTemporarily(ctx, outbox.Slot)
	if err != nil {
		return err
	}

	return s.peek(ctx, conn, outbox, name, lsn, visit)
}

const peekSQL = `
	SELECT data
	FROM pg_logical_slot_peek_binary_changes($1::text::name, $3::text::pg_lsn, NULL, 'proto_version', '1', 'publication_names', $2)`

// newIDDecoder returns a decoder that requires only the event ID, and looks up relations on conn.
func newIDDecoder(ctx context.Context, conn *pg.Conn, outbox definition.Outbox, timelines decode.Timelines) *decode.Decoder {
	return decode.New(decode.Config{
		Table:     outbox.Table,
		Mapping:   outbox.Columns,
		Timelines: timelines,
		Required:  []decode.Field{decode.FieldEventID},
		AcceptRelation: func(relation decode.Relation) (bool, error) {
			return IsOutboxRelation(ctx, conn, outbox.Table, relation)
		},
	})
}

// peek decodes the named slot. The session is busy meanwhile, so relations are looked up on conn.
func (s *session) peek(ctx context.Context, conn *pg.Conn, outbox definition.Outbox, name string, upTo pglogrepl.LSN, visit Visitor) error {
	decoder := newIDDecoder(ctx, conn, outbox, decode.Timelines{})

	rows, err := s.Query(ctx, peekSQL, name, pg.QuoteIdentifier(outbox.Publication), (upTo + 1).String())
	if err != nil {
		return s.decodingResult(outbox, err)
	}

	var data []byte

	_, err = pgx.ForEachRow(rows, []any{&data}, func() error {
		change, err := decoder.Decode(data)
		if err != nil || change.Kind != decode.ChangeEvent {
			return err
		}

		visit(string(change.Event.Value(decode.FieldEventID)), change.Event.Position.CommitLSN)

		return nil
	})

	return s.decodingResult(outbox, err)
}

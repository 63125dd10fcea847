package slot

import (
	"context"
	"fmt"
	"math"
	"time"

	"github.com/jackc/pglogrepl"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/statedb"
	"github.com/outbox-cdc/outbox-cdc/replication"
)

// Visitor receives the ID of an event, and the LSN of its commit.
type Visitor func(eventID string, commitLSN pglogrepl.LSN)

// Peek calls visit with each event that waits in the outbox's slot, as far as the WAL is flushed,
// without consuming it. That tells a row which is about to be delivered from one that the slot has
// missed. visit may use conn. If the server cannot decode the slot, the error satisfies
// [IsUnreadable].
//
// The slot must not be in use, or the error has SQLSTATE object_in_use. No forwarder can start until
// Peek returns.
func Peek(ctx context.Context, conn *pg.Conn, outbox definition.Outbox, visit Visitor) error {
	dc, err := openDecodingConn(ctx, conn)
	if err != nil {
		return err
	}
	defer dc.Release(ctx)

	return dc.peek(ctx, conn, outbox, outbox.Slot, endOfWAL, visit)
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
	dc, err := openDecodingConn(ctx, conn)
	if err != nil {
		return err
	}
	defer dc.Release(ctx)

	name, err := dc.copyTemporarily(ctx, outbox.Slot)
	if err != nil {
		return err
	}

	return dc.peek(ctx, conn, outbox, name, lsn, visit)
}

// peekSQL takes the slot ($1), the publication ($2), and the LSN at which to stop ($3).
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

// peek decodes the named slot. This connection is busy meanwhile, so relations are looked up on conn.
func (dc *decodingConn) peek(ctx context.Context, conn *pg.Conn, outbox definition.Outbox, name string, upTo pglogrepl.LSN, visit Visitor) error {
	decoder := newIDDecoder(ctx, conn, outbox, decode.Timelines{})

	// ForEachRow returns the error.
	rows, _ := dc.Query(ctx, peekSQL, name, pg.QuoteIdentifier(outbox.Publication), (upTo + 1).String())

	var data []byte

	_, err := pgx.ForEachRow(rows, []any{&data}, func() error {
		change, err := decoder.Decode(data)
		if err != nil || change.Kind != decode.ChangeEvent {
			return err
		}

		visit(string(change.Event.Value(decode.FieldEventID)), change.Event.Position.CommitLSN)

		return nil
	})

	return dc.decodingError(outbox, err)
}

// An asynchronous commit is flushed within three times wal_writer_delay; see "Asynchronous Commit" in the manual.
const waitForAsyncCommitsSQL = `
	SELECT pg_sleep(3 * setting::float8 / 1000)
	FROM pg_settings
	WHERE name = 'wal_writer_delay' AND pg_current_wal_flush_lsn() < ` + statedb.InsertLSNSQL

// WaitForAsyncCommits blocks until a slot can see every transaction that has committed so far. A
// slot reads only flushed WAL, whereas a row that was committed with synchronous_commit = off is
// visible in the table before that. With the default settings, the wait is at most 600 ms.
func WaitForAsyncCommits(ctx context.Context, conn *pg.Conn) error {
	return pg.Exec(ctx, conn, "wait for the WAL writer", waitForAsyncCommitsSQL)
}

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

	// After ALTER TABLE outbox RENAME TO events, nothing matches. Answering false would have the
	// caller ignore the rows of the renamed outbox.
	if !tableExists {
		message := fmt.Sprintf("table %s does not exist, and the publication includes %s", table, relation.Table())

		return false, fault.NewOperator(fault.CodeTableMissing, message, "", nil)
	}

	return matches, nil
}

// receiveTick is the longest that a silent WAL sender delays cancellation.
const receiveTick = 100 * time.Millisecond

// ReadDeliverable calls visit with the position of each event that a possibly damaged slot can still
// deliver. If the server cannot decode the third of five waiting transactions, those are the events
// of the first two. The slot does not advance.
//
// It returns nil if the server decodes all flushed WAL, and an error that satisfies [IsUnreadable] if
// decoding fails. The slot must not be in use, or the error has SQLSTATE object_in_use.
//
// Unlike [Peek], it uses a replication connection, because an SQL statement that fails returns no
// rows.
func ReadDeliverable(ctx context.Context, conn *pg.Conn, outbox definition.Outbox, visit func(decode.Position)) error {
	sender, err := replication.Connect(ctx, replication.Config(conn.Target), "outbox-cdc")
	if err != nil {
		return err
	}
	defer sender.Close()

	return readDeliverable(ctx, sender, conn, outbox, outbox.Slot, func(event *decode.Event) { visit(event.Position) })
}

// PeekDeliverableCopy is like [ReadDeliverable], but reads a temporary copy, so the slot may be in use. If the
// server has no free slot, the error has SQLSTATE configuration_limit_exceeded.
func PeekDeliverableCopy(ctx context.Context, conn *pg.Conn, outbox definition.Outbox, visit Visitor) error {
	sender, err := replication.Connect(ctx, replication.Config(conn.Target), "outbox-cdc")
	if err != nil {
		return err
	}
	defer sender.Close()

	name, err := sender.CopySlot(ctx, outbox.Slot)
	if err != nil {
		return err
	}

	return readDeliverable(ctx, sender, conn, outbox, name, func(event *decode.Event) {
		visit(string(event.Value(decode.FieldEventID)), event.Position.CommitLSN)
	})
}

// readDeliverable streams the named slot over sender, and looks up relations on conn.
func readDeliverable(
	ctx context.Context, sender *replication.Conn, conn *pg.Conn, outbox definition.Outbox, name string, visit func(*decode.Event),
) error {
	stream, err := sender.Start(ctx, replication.StartOptions{Slot: name, Publication: outbox.Publication})
	if err != nil {
		return ClassifyStartError(outbox, err)
	}
	defer stream.Close()

	server := stream.Server()

	timelines, err := decode.ParseTimelineHistory(server.History, server.Timeline)
	if err != nil {
		return fmt.Errorf("read history of timeline %d: %w", server.Timeline, err)
	}

	decoder := newIDDecoder(ctx, conn, outbox, timelines)

	for ctx.Err() == nil {
		frame, err := stream.Receive(time.Now().Add(receiveTick))
		if err != nil {
			return ClassifyStreamError(outbox, err)
		}

		switch frame.Kind {
		case replication.FrameData:
			change, err := decoder.Decode(frame.Data)
			if err != nil {
				return ClassifyDecoderError(outbox, fmt.Errorf("decode WAL: %w", err))
			}

			if change.Kind == decode.ChangeEvent {
				visit(change.Event)
			}

		case replication.FrameNotice:
			if frame.Notice.SkipsPublication() {
				return ClassifyStreamError(outbox, frame.Notice)
			}

		case replication.FrameKeepalive:
			if frame.SentLSN >= server.WALEndLSN && !decoder.InTransaction() {
				return nil
			}

		case replication.FrameNone, replication.FramePartial:
			// Ask for a keepalive, which says how far the server has got.
			if err := stream.SendStatus(replication.Status{ReplyRequested: true}); err != nil {
				return err
			}
		}
	}

	return ctx.Err()
}

// decodingConn is a dedicated connection for decoding a replication slot, or a temporary copy of it,
// through SQL. A temporary slot cannot live on the caller's connection, because PostgreSQL drops it
// at any error in its session. Ending the session is also what removes the copy.
type decodingConn struct {
	*pg.Conn

	// hasIgnoredPublication is set by the warning with which PostgreSQL 18 omits the rows of a publication
	// that it cannot find. Earlier versions fail.
	hasIgnoredPublication bool
}

// openDecodingConn connects to the same server as conn. The caller must release the result.
func openDecodingConn(ctx context.Context, conn *pg.Conn) (*decodingConn, error) {
	dc := &decodingConn{}

	configure := func(connConfig *pgx.ConnConfig) error {
		connConfig.OnNotice = dc.handleNotice

		// The planner expects a handful of messages. A nested loop over a real backlog takes minutes.
		connConfig.RuntimeParams["enable_nestloop"] = "off"

		return nil
	}

	var err error
	if dc.Conn, err = conn.Another(ctx, configure); err != nil {
		return nil, err
	}

	return dc, nil
}

func (dc *decodingConn) handleNotice(_ *pgconn.PgConn, notice *pgconn.Notice) {
	warning := replication.NoticeError{SQLState: notice.Code, SourceFile: notice.File}
	if warning.SkipsPublication() {
		dc.hasIgnoredPublication = true
	}
}

// temporaryName returns a slot name that no other session uses.
func (dc *decodingConn) temporaryName() string {
	return fmt.Sprintf("outbox_cdc_%d", dc.PgConn().PID())
}

// copySQL copies slot $1 to slot $2, which is temporary if $3 is true.
const copySQL = `SELECT pg_copy_logical_replication_slot($1::text::name, $2::text::name, $3::boolean)`

// copyTemporarily makes a copy of a slot that lasts as long as the session, and returns its name.
func (dc *decodingConn) copyTemporarily(ctx context.Context, name string) (string, error) {
	if _, err := dc.Exec(ctx, copySQL, name, dc.temporaryName(), true); err != nil {
		return "", fmt.Errorf("copy slot %s: %w", name, err)
	}

	return dc.temporaryName(), nil
}

// decodingError classifies the error of a statement that has decoded a slot. Even if err is nil, it
// returns an error if the server has ignored the publication, because the result is then incomplete.
func (dc *decodingConn) decodingError(outbox definition.Outbox, err error) error {
	if dc.hasIgnoredPublication {
		return tooOldError(outbox, nil)
	}
	if err != nil {
		return fmt.Errorf("read slot %s: %w", outbox.Slot, classifyPeekError(outbox, err))
	}

	return nil
}

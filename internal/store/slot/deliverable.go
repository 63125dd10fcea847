package slot

import (
	"context"
	"fmt"
	"time"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/replication"
)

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

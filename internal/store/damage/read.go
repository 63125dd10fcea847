package damage

import (
	"context"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/continuity"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
)

// Read returns the missing, lost and orphaned events, and whether the stream still has what it has
// acknowledged. If stream is nil, it returns only the damage that the ledger has recorded.
func Read(ctx context.Context, conn *pg.Conn, stream continuity.Stream, outbox definition.Outbox) (List, continuity.History, error) {
	history, err := continuity.Check(ctx, ledger.New(conn, outbox).Log, stream)
	if err != nil {
		return nil, history, err
	}

	items, err := New(conn, outbox).All(ctx, history)

	return items, history, err
}

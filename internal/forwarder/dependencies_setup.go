package forwarder

import (
	"context"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/reconcile"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/store/slot"
)

// senderWatchTimeout is short, because a server that has gone silent may well be unreachable.
const senderWatchTimeout = 2 * time.Second

// sqlSetupChecker is the setupChecker that queries PostgreSQL.
type sqlSetupChecker struct {
	db     *pg.Pool
	outbox *definition.Outbox
}

func (c *sqlSetupChecker) readDefinition(ctx context.Context) (current definition.Outbox, err error) {
	ctx, cancel := context.WithTimeout(ctx, sqlTimeout)
	defer cancel()

	err = c.db.Shared(ctx, func(conn *pg.Conn) error {
		current, err = definition.Reload(ctx, conn, *c.outbox)

		return err
	})

	return current, err
}

func (c *sqlSetupChecker) checkSetup(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, connectTimeout)
	defer cancel()

	return c.db.Shared(ctx, func(conn *pg.Conn) error {
		current, err := definition.Reload(ctx, conn, *c.outbox)
		if err != nil {
			return err
		}

		if err := compareDefinitions(*c.outbox, current); err != nil {
			return err
		}

		findings, err := rules.Run(ctx, conn, *c.outbox)
		if err != nil {
			return err
		}

		return findings.Fault()
	})
}

func (c *sqlSetupChecker) checkIdentity(ctx context.Context, stream streamReader, opts reconcile.IdentityOptions) error {
	return c.db.Shared(ctx, func(conn *pg.Conn) error {
		return reconcile.CheckIdentity(ctx, conn, stream, *c.outbox, opts)
	})
}

func (c *sqlSetupChecker) readSlotHealth(ctx context.Context) (health slot.Health, err error) {
	err = c.db.Shared(ctx, func(conn *pg.Conn) error {
		info, err := slot.Read(ctx, conn, c.outbox.Slot)
		health = info.Health()

		return err
	})

	return health, err
}

func (c *sqlSetupChecker) isSenderWorking(ctx context.Context, pid uint32) bool {
	ctx, cancel := context.WithTimeout(ctx, senderWatchTimeout)
	defer cancel()

	var sender slot.Sender

	err := c.db.Shared(ctx, func(conn *pg.Conn) (err error) {
		sender, err = slot.WatchSender(ctx, conn, c.outbox.Slot, pid)

		return err
	})

	// A new WAL sender would have to wait for the same lock, and then to decode the same WAL again.
	return err == nil && (sender.State == slot.SenderDecoding || sender.State == slot.SenderAwaitsLock)
}

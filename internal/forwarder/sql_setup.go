package forwarder

import (
	"context"
	"errors"
	"log/slog"
	"slices"
	"time"

	"github.com/jackc/pgerrcode"

	"github.com/outbox-cdc/outbox-cdc/internal/config"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/outboxtable"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/preflight"
	"github.com/outbox-cdc/outbox-cdc/internal/slot"
)

// watchInterval is how often the leader checks the setup.
const watchInterval = 2 * time.Second

// sqlSetupChecker is the setupChecker that runs [preflight.Run] against the database.
type sqlSetupChecker struct {
	db     *pg.Pool
	outbox *config.Outbox
	log    *slog.Logger

	// previous contains the findings of the last check, which have already been logged.
	previous preflight.Findings
}

func (c *sqlSetupChecker) readDefinition(ctx context.Context) (current config.Outbox, err error) {
	ctx, cancel := context.WithTimeout(ctx, sqlTimeout)
	defer cancel()

	err = c.db.Dedicated(ctx, func(conn *pg.Conn) error {
		current, err = definition.Reload(ctx, conn, *c.outbox)

		return err
	})

	return current, err
}

func (c *sqlSetupChecker) checkSetup(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, connectTimeout)
	defer cancel()

	return c.db.Dedicated(ctx, func(conn *pg.Conn) error { return c.inspect(ctx, conn) })
}

// watchSetup keeps a connection open, because that is how it learns of a shutdown: PostgreSQL
// terminates ordinary connections first, and then waits for the session's walsender.
func (c *sqlSetupChecker) watchSetup(ctx context.Context, fingerprint outboxtable.Fingerprint) error {
	for ctx.Err() == nil {
		err := c.db.Dedicated(ctx, func(conn *pg.Conn) error { return c.poll(ctx, conn, fingerprint) })

		state := pg.SQLState(err)
		isShuttingDown := state == pgerrcode.AdminShutdown || state == pgerrcode.CannotConnectNow
		if isShuttingDown {
			return fault.NewTransient("PostgreSQL is shutting down", "", nil)
		}
		_, failedToConnect := errors.AsType[*pg.ConnectError](err)
		if finding, ok := errors.AsType[*fault.Error](err); ok && !failedToConnect {
			return finding
		}

		// Being unable to check is no reason to interrupt delivery.
		sleep(ctx, watchInterval)
	}

	return nil
}

// poll repeats the check on one connection until it fails or ctx is done.
func (c *sqlSetupChecker) poll(ctx context.Context, conn *pg.Conn, fingerprint outboxtable.Fingerprint) error {
	for sleep(ctx, watchInterval) {
		err := c.inspect(ctx, conn)

		// Delivery continues without receipts, and their writer reports the problem.
		if err != nil && fault.Classify(err).Code != fault.CodeReceiptPrivileges {
			return err
		}

		current, err := readFingerprint(ctx, conn, *c.outbox)
		if err != nil {
			return err
		}
		if current != fingerprint {
			return errPublicationChanged
		}
	}

	return nil
}

// inspect logs new warnings, and returns the first failure as a *fault.Error.
func (c *sqlSetupChecker) inspect(ctx context.Context, conn *pg.Conn) error {
	ctx, cancel := context.WithTimeout(ctx, sqlTimeout)
	defer cancel()

	current, err := definition.Reload(ctx, conn, *c.outbox)
	if err != nil {
		return err
	}

	if err := compareDefinitions(*c.outbox, current); err != nil {
		return err
	}

	findings, err := preflight.Run(ctx, conn, *c.outbox)
	if err != nil {
		return err
	}

	for _, warning := range findings.Warnings() {
		if !slices.Contains(c.previous, warning) {
			c.log.Warn("check the setup", "finding", warning.Message, "code", warning.Code, "hint", warning.Fix)
		}
	}
	c.previous = findings

	return findings.Fault()
}

func readFingerprint(ctx context.Context, conn *pg.Conn, outbox config.Outbox) (outboxtable.Fingerprint, error) {
	ctx, cancel := context.WithTimeout(ctx, sqlTimeout)
	defer cancel()

	return outboxtable.ReadFingerprint(ctx, conn, outbox)
}

func (c *sqlSetupChecker) readSlotHealth(ctx context.Context) (health slot.Health, err error) {
	err = c.db.Dedicated(ctx, func(conn *pg.Conn) error {
		info, err := slot.Read(ctx, conn, c.outbox.Slot)
		health = info.Health()

		return err
	})

	return health, err
}

package check

import (
	"context"
	"errors"
	"fmt"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/forwarder"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/reconcile"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
)

// rehearsal tries out the statements of a command. Its code belongs to the package that owns them.
type rehearsal struct {
	command string

	// run executes the statements in tx, a transaction of conn, which is rolled back afterwards. It must not commit, take a
	// lock that blocks writers, or read a whole table.
	run func(ctx context.Context, conn *pg.Conn, tx pgx.Tx, outbox definition.Outbox) error
}

var rehearsals = []rehearsal{
	{command: "start", run: forwarder.Rehearse},
	{command: "recover", run: reconcile.Rehearse},
}

// rehearse finds what the rules on the catalog overlook, such as a trigger or a constraint that
// rejects a statement of ours.
func (c *fullCheck) rehearse(ctx context.Context) {
	for _, r := range rehearsals {
		if err := c.runAndRollBack(ctx, r); err != nil {
			finding := failure(err, fixPostgres)
			finding.Message = r.command + " would fail: " + finding.Message
			c.findings.Append(finding)

			continue
		}

		c.findings.Add(rules.LevelOK, fault.CodeRehearsalOK, "",
			"the statements of %s work for role %s", r.command, c.inst.Server.Role)
	}
}

func (c *fullCheck) runAndRollBack(ctx context.Context, r rehearsal) (err error) {
	tx, err := c.conn.Begin(ctx)
	if err != nil {
		return fmt.Errorf("begin transaction: %w", err)
	}
	defer func() { err = errors.Join(err, tx.Rollback(ctx)) }()

	// A frozen check must not keep its locks.
	if _, err := tx.Exec(ctx, "SET LOCAL idle_in_transaction_session_timeout = '10s'"); err != nil {
		return fmt.Errorf("limit transaction: %w", err)
	}

	return r.run(ctx, c.conn, tx, c.Outbox)
}

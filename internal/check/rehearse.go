package check

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/config"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/forwarder"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/preflight"
	"github.com/outbox-cdc/outbox-cdc/internal/reconcile"
)

// rehearsal tries out the statements of a command. Its code belongs to the package that owns them.
type rehearsal struct {
	command string

	// run executes the statements in tx, a transaction of conn, which is rolled back afterwards. It must not commit, take a
	// lock that blocks writers, or read a whole table.
	run func(ctx context.Context, conn *pg.Conn, tx pgx.Tx, outbox config.Outbox) error
}

var rehearsals = []rehearsal{
	{command: "start", run: forwarder.Rehearse},
	{command: "recover", run: reconcile.Rehearse},
}

// rehearse finds what the catalog does not show, such as a trigger or a constraint.
func (c *fullCheck) rehearse(ctx context.Context) {
	if slices.ContainsFunc(c.findings.Findings, preventsRehearsal) {
		return
	}

	for _, r := range rehearsals {
		if err := c.runAndRollBack(ctx, r); err != nil {
			finding := failure(err, fixPostgres)
			finding.Message = r.command + " would fail: " + finding.Message
			c.findings.Append(finding)

			continue
		}

		c.findings.Add(preflight.LevelOK, fault.CodeRehearsalOK, "",
			"the statements of %s work for role %s", r.command, c.inst.Server.Role)
	}
}

// preventsRehearsal reports whether a finding is a failure that a rehearsal would only repeat.
// Rehearsals use neither NATS nor the slot.
func preventsRehearsal(f preflight.Finding) bool {
	unused := []fault.Component{fault.ComponentNATS, fault.ComponentStream, fault.ComponentSlot}
	isUnused := slices.Contains(unused, f.Code.Component()) && f.Code != fault.CodeSlotForeign

	return f.Level == preflight.LevelFail && !isUnused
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

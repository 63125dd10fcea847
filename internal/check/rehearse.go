package check

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/config"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/receipt"
)

// Rehearsal tries out the statements of a command. Its code belongs to the package that owns them.
type Rehearsal struct {
	Command string

	// Run executes the statements in tx, a transaction of conn, which is rolled back afterwards. It must not commit, take a
	// lock that blocks writers, or read a whole table.
	Run func(ctx context.Context, conn *pg.Conn, tx pgx.Tx, outbox config.Outbox) error
}

// StandIn returns the outbox under a source and slot name that no other process uses. The rows and
// locks of a rehearsal then never conflict with those of a running leader.
func StandIn(outbox config.Outbox) config.Outbox {
	name := "check-" + rand.Text()

	outbox.Source = name
	outbox.Slot = name

	return outbox
}

// rehearse finds what the catalog does not show, such as a trigger or a constraint.
func (c *fullCheck) rehearse(ctx context.Context) {
	if slices.ContainsFunc(c.findings, preventsRehearsal) {
		return
	}

	for _, rehearsal := range c.Rehearsals {
		if err := c.runAndRollBack(ctx, rehearsal); err != nil {
			finding := failure(err, fixPostgres)
			finding.Message = rehearsal.Command + " would fail: " + finding.Message
			c.findings = append(c.findings, finding)

			continue
		}

		c.findings.add(LevelOK, fault.CodeRehearsalOK, "",
			"the statements of %s work for role %s", rehearsal.Command, c.inst.Server.Role)
	}
}

// preventsRehearsal reports whether a finding is a failure that a rehearsal would only repeat.
// Rehearsals use neither NATS nor the slot.
func preventsRehearsal(f Finding) bool {
	unused := []fault.Component{fault.ComponentNATS, fault.ComponentStream, fault.ComponentSlot}
	isUnused := slices.Contains(unused, f.Code.Component()) && f.Code != fault.CodeSlotForeign

	return f.Level == LevelFail && !isUnused
}

func (c *fullCheck) runAndRollBack(ctx context.Context, rehearsal Rehearsal) (err error) {
	outbox, err := receipt.ResolveSource(ctx, c.conn, c.Outbox)
	if err != nil {
		return err
	}

	tx, err := c.conn.Begin(ctx)
	if err != nil {
		return fmt.Errorf("begin transaction: %w", err)
	}
	defer func() { err = errors.Join(err, tx.Rollback(ctx)) }()

	// A frozen check must not keep its locks.
	if _, err := tx.Exec(ctx, "SET LOCAL idle_in_transaction_session_timeout = '10s'"); err != nil {
		return fmt.Errorf("limit transaction: %w", err)
	}

	return rehearsal.Run(ctx, c.conn, tx, outbox)
}

package drill

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/devstack"
	"github.com/outbox-cdc/outbox-cdc/internal/store/statedb"
)

const (
	lockOutboxSQL = `LOCK TABLE %s.outbox IN SHARE MODE`

	// The drill numbers its events from 1, and stores the number as aggregate_version.
	lastEventSQL = `
		SELECT coalesce(max(aggregate_version), 0), ` + statedb.InsertLSNSQL + `::text
		FROM %s.outbox`

	terminateWalsenderSQL = `
		SELECT pg_terminate_backend(active_pid, 5000)
		FROM pg_replication_slots
		WHERE slot_name = $1 AND active`

	advanceSlotSQL = `SELECT pg_replication_slot_advance($1, $2::text::pg_lsn)`
)

// missEvents is the scenario in which the replication slot is moved past undelivered events, as a
// failover manager might do. Those events form a gap: they are in the table, but the slot will never
// send them. Like an operator, it waits until a forwarder reports the gap, and then runs the recover
// command once. It returns a description of the effect for the timeline.
//
// The forwarders run with --recover=false, because automatic recovery would also repair the losses
// that the other scenarios are meant to expose.
func missEvents(ctx context.Context, d *drill) (string, error) {
	// An interrupted drill must finish the repair, or it would report its own fault as a loss.
	ctx = context.WithoutCancel(ctx)
	before := d.recorder.progress()

	d.nodes.standby().kill()
	d.nodes.leader().kill()

	// Let undelivered events accumulate.
	sleep(ctx, time.Second)
	waitUntil(ctx, func() bool { return d.written.Load() > d.recorder.progress().highest })

	lastMissed, err := d.sandbox.advanceSlot(ctx)
	if err != nil {
		return "", fmt.Errorf("advance slot: %w", err)
	}

	moved := time.Now()

	d.recorder.allowLate(lastMissed)
	d.nodes.gapFound.Store(false)
	if err := d.nodes.repair(); err != nil {
		return "", err
	}

	// The checker notices the missed events only once a later event has arrived.
	noticed := func() bool { return d.nodes.gapFound.Load() && d.recorder.progress().highest > lastMissed }
	if !waitUntil(ctx, noticed) {
		return "no forwarder reports the missing events and resumes delivery", nil
	}

	alert := fmt.Sprintf("+%.1f s %s reports the missing events", time.Since(moved).Seconds(), d.nodes.leader().name)

	if err := d.runRecover(); err != nil {
		return fmt.Sprintf("%s; %s", alert, err), nil
	}
	waitUntil(ctx, func() bool { return !d.recorder.progress().missed.contains(lastMissed) })

	repaired := d.recorder.progress().repaired - before.repaired
	return fmt.Sprintf("%s; +%.1f s recover has repaired %d events", alert, time.Since(moved).Seconds(), repaired), nil
}

// advanceSlot moves the slot past every committed event, and returns the number of the last one.
func (s *sandbox) advanceSlot(ctx context.Context) (lastMissed int64, err error) {
	ctx, cancel := context.WithTimeout(ctx, waitTimeout)
	defer cancel()

	conn, err := s.connect(ctx)
	if err != nil {
		return 0, err
	}
	defer func() { _ = conn.Close(ctx) }()

	// The lock pauses the writer, so that the number and the LSN describe the same moment.
	var targetLSN string
	err = pgx.BeginFunc(ctx, conn, func(tx pgx.Tx) error {
		if _, err := tx.Exec(ctx, s.sql(lockOutboxSQL)); err != nil {
			return err
		}
		return tx.QueryRow(ctx, s.sql(lastEventSQL)).Scan(&lastMissed, &targetLSN)
	})
	if err != nil {
		return 0, err
	}

	if _, err := conn.Exec(ctx, terminateWalsenderSQL, s.name); err != nil {
		return 0, err
	}

	_, err = conn.Exec(ctx, advanceSlotSQL, s.name, targetLSN)
	return lastMissed, err
}

func (d *drill) runRecover() error {
	var stderr strings.Builder

	command := d.command("recover")
	command.Stderr = &stderr

	process, err := devstack.StartProcess(command)
	if err != nil {
		return err
	}

	timeout := time.AfterFunc(waitTimeout, func() { _ = process.Kill() })
	defer timeout.Stop()

	if code := process.ExitCode(); code != 0 {
		return fmt.Errorf("recover exited with code %d: %s", code, strings.TrimSpace(stderr.String()))
	}
	return nil
}

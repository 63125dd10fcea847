package drill

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// dropOwnSlotSQL spares a synchronized copy on a standby server, which cannot be dropped and
// disappears with the original. The column synced exists only in PostgreSQL 17 and later.
const dropOwnSlotSQL = `
	SELECT pg_drop_replication_slot(slot_name)
	FROM pg_replication_slots slot
	WHERE slot_name = $1
	  AND NOT (pg_is_in_recovery() AND to_jsonb(slot) @> '{"synced": true}')`

// Leftover is a server on which the drill's slot may remain and retain WAL.
type Leftover struct {
	Server string `json:"server"`

	// Statement drops the slot if it exists.
	Statement string `json:"statement"`
}

// String tells the operator what to do.
func (l Leftover) String() string {
	return fmt.Sprintf("The drill's slot may remain on the former primary %s, where it retains WAL. Run this there:\n  %s",
		l.Server, l.Statement)
}

// cleanUp removes the drill's temporary outbox (the sandbox). After a failover, the former primary may
// still have the drill's slot, which would retain WAL until its disk is full. cleanUp therefore tries
// every host, and returns the former primaries on which the operator has to drop the slot.
func (d *drill) cleanUp(ctx context.Context) []Leftover {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), cleanupTimeout)
	defer cancel()

	if err := d.sandbox.remove(ctx); err != nil {
		d.timeline.addf("cleanup failed, and the next drill will retry it: %s", err)
	}

	// Slots are not replicated, so each server may have its own. An unreachable host matters only
	// if it has been the primary.
	var cleaned []string
	for _, host := range d.cfg.Postgres.Addresses() {
		if server, err := d.sandbox.dropSlotOn(ctx, host); err == nil {
			cleaned = append(cleaned, server)
		}
	}

	return leftovers(d.sandbox.name, d.failovers.list(), cleaned)
}

// dropSlotOn drops the slot on one host of the URL, and returns the server's own address.
func (s *sandbox) dropSlotOn(ctx context.Context, host string) (server string, err error) {
	conn, err := pg.Connect(ctx, s.postgres, s.name, pg.Host(host))
	if err != nil {
		return "", err
	}
	defer func() { _ = conn.Close(ctx) }()

	if _, err := conn.Exec(ctx, dropOwnSlotSQL, s.name); err != nil {
		return "", fmt.Errorf("drop slot %s: %w", s.name, err)
	}

	return pg.ServerAddress(ctx, conn.PgConn())
}

// leftovers returns the former primaries that are not among the cleaned servers.
func leftovers(slot string, failovers []Failover, cleaned []string) []Leftover {
	statement := fmt.Sprintf("SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_name = %s;",
		pg.QuoteLiteral(slot))

	list := []Leftover{}
	for _, f := range failovers {
		// A virtual IP address now leads to the new primary.
		addressHasMoved := f.OldPrimary == f.NewPrimary
		isClean := slices.Contains(cleaned, f.OldPrimary) && !addressHasMoved

		leftover := Leftover{Server: f.OldPrimary, Statement: statement}
		if !isClean && !slices.Contains(list, leftover) {
			list = append(list, leftover)
		}
	}

	return list
}

const (
	dropSlotSQL = `
		SELECT pg_drop_replication_slot(slot_name)
		FROM pg_replication_slots
		WHERE slot_name = $1`

	dropPublicationSQL = `DROP PUBLICATION IF EXISTS %s`
	dropSchemaSQL      = `DROP SCHEMA IF EXISTS %s CASCADE`
)

// remove deletes whichever parts of the sandbox exist.
func (s *sandbox) remove(ctx context.Context) error {
	err := s.nats.Do(ctx, "delete stream "+s.name, func(ctx context.Context, js jetstream.JetStream) error {
		if err := js.DeleteStream(ctx, s.name); !errors.Is(err, jetstream.ErrStreamNotFound) {
			return err
		}

		return nil
	})
	if err != nil {
		return err
	}

	// The drill's first connection may not have survived the operator's faults.
	conn, err := s.connect(ctx)
	if err != nil {
		return err
	}
	defer func() { _ = conn.Close(ctx) }()

	if _, err := conn.Exec(ctx, terminateWalsenderSQL, s.name); err != nil {
		return fmt.Errorf("release slot %s: %w", s.name, err)
	}
	if _, err := conn.Exec(ctx, dropSlotSQL, s.name); err != nil {
		return fmt.Errorf("drop slot %s: %w", s.name, err)
	}
	if _, err := conn.Exec(ctx, s.sql(dropPublicationSQL)); err != nil {
		return fmt.Errorf("drop publication %s: %w", s.name, err)
	}

	return pg.Exec(ctx, conn, "drop schema "+s.name, s.sql(dropSchemaSQL))
}

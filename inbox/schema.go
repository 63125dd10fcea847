package inbox

import (
	"context"
	"fmt"
	"time"

	"github.com/jackc/pgerrcode"

	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/stateschema"
)

const (
	schemaVersionSQL = "SELECT coalesce(max(version), 0) FROM {schema}.inbox_migration"

	// These errors surface in the user's program, where nothing else could add the remedy.
	migrateHint = "call inbox.Migrate first"
	droppedHint = "if a table has been dropped, restore it, or delete the rows of inbox_migration before that"
	grantsHint  = "the consumer's role needs full access to the inbox tables, and SELECT on inbox_migration"
)

// probeTablesSQL changes nothing, but needs the privileges for handling an event and its failure.
const probeTablesSQL = `
SELECT FROM {schema}.inbox, {schema}.inbox_attempt, {schema}.inbox_dead_letter, {schema}.inbox_version LIMIT 0;
INSERT INTO {schema}.inbox (consumer) SELECT '' WHERE false;
INSERT INTO {schema}.inbox_attempt (consumer) SELECT '' WHERE false;
INSERT INTO {schema}.inbox_dead_letter (consumer) SELECT '' WHERE false;
UPDATE {schema}.inbox_attempt SET attempts = 0 WHERE false;
UPDATE {schema}.inbox_dead_letter SET attempts = 0 WHERE false`

// checkSchema returns an error if the schema is too old, incomplete or inaccessible. It retries
// after any other failure, and returns nil if ctx is done first.
func (c *Consumer) checkSchema(ctx context.Context) error {
	for c.waitForDatabase(ctx) {
		version, err := c.readSchemaVersion(ctx)
		if err == nil {
			return c.checkSchemaVersion(version)
		}

		switch pg.SQLState(err) {
		case pgerrcode.UndefinedTable:
			return fmt.Errorf("%w: %w: %s; %s", ErrSchemaOutdated, err, migrateHint, droppedHint)
		case pgerrcode.InsufficientPrivilege:
			return fmt.Errorf("%w: %s", err, grantsHint)
		}

		c.cfg.Logger.Warn("cannot read the schema version, retrying", "error", err)
		sleepWithJitter(ctx, time.Second)
	}

	return nil
}

// readSchemaVersion returns the recorded version, provided that all tables are usable.
func (c *Consumer) readSchemaVersion(ctx context.Context) (version int, err error) {
	ctx, cancel := context.WithTimeout(ctx, statementTimeout)
	defer cancel()

	if _, err := c.pool.Exec(ctx, c.sql(probeTablesSQL)); err != nil {
		return 0, err
	}

	err = c.pool.QueryRow(ctx, c.sql(schemaVersionSQL), unprepared).Scan(&version)

	return version, err
}

func (c *Consumer) checkSchemaVersion(version int) error {
	latest := stateschema.InboxMigrations("").Latest()
	if version < latest {
		return fmt.Errorf("%w: version %d, need %d: %s", ErrSchemaOutdated, version, latest, migrateHint)
	}

	if version > latest {
		c.cfg.Logger.Warn("the inbox schema is newer than this release", "version", version, "supported", latest)
	}

	return nil
}

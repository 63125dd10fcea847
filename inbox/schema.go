package inbox

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/jackc/pgerrcode"
	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/migrations"
)

// Table identifies an inbox table and the tables that accompany it, such as inbox_dead_letter. The
// zero value is public.inbox.
type Table struct {
	// Schema is case-sensitive and must not be quoted. It defaults to "public". The search_path is
	// not consulted.
	Schema string
}

func (t Table) schema() string {
	return cmp.Or(t.Schema, "public")
}

// qualify substitutes the schema in a statement.
func (t Table) qualify(statement string) string {
	return strings.ReplaceAll(statement, "{schema}", pg.QuoteIdentifier(t.schema()))
}

// DB is implemented by *pgxpool.Pool and *pgx.Conn.
type DB interface {
	Begin(ctx context.Context) (pgx.Tx, error)
	QueryRow(ctx context.Context, sql string, args ...any) pgx.Row
}

const (
	schemaVersionSQL = "SELECT coalesce(max(version), 0), row_security_active($1::text) FROM {schema}.inbox_migration"

	// These errors surface in the user's program, where nothing else could add the remedy.
	migrateHint = "call inbox.Migrate first"
	droppedHint = "if a table has been dropped, restore it, or delete the rows of inbox_migration before that"
	grantsHint  = "the consumer's role needs full access to the inbox tables, and SELECT on inbox_migration"

	rowSecurityHint = "disable it on the inbox tables, or add policies that give the consumer's role full access"
)

// Migrate creates or upgrades the inbox tables in the schema public, in one transaction. Every
// replica of a service may call it at startup: concurrent calls wait for each other, and for
// "outbox-cdc migrate up --inbox". If the tables are up to date, it needs no privilege to create any.
func Migrate(ctx context.Context, db DB) error {
	return Table{}.Migrate(ctx, db)
}

// Migrate is like the function [Migrate], but for t. It creates the schema if necessary.
func (t Table) Migrate(ctx context.Context, db DB) error {
	if err := migrations.Apply(ctx, db, t.pendingScript); err != nil {
		return fmt.Errorf("migrate inbox in schema %s: %w", t.schema(), err)
	}

	return nil
}

const findHistorySQL = `
SELECT EXISTS (SELECT FROM pg_namespace WHERE nspname = $1),
       EXISTS (SELECT FROM pg_tables WHERE schemaname = $1 AND tablename = 'inbox_migration')`

// pendingScript returns the SQL of the migrations that have not been applied, or "" if there are none.
func (t Table) pendingScript(ctx context.Context, tx pgx.Tx) (string, error) {
	var hasSchema, hasHistory bool
	if err := tx.QueryRow(ctx, findHistorySQL, unprepared, t.schema()).Scan(&hasSchema, &hasHistory); err != nil {
		return "", err
	}

	var version int
	if hasHistory {
		var err error
		if version, err = t.readVersion(ctx, tx); err != nil {
			return "", err
		}
	}

	set := migrations.Inbox(t.schema())
	pending := slices.DeleteFunc(set.Migrations, func(m migrations.Migration) bool { return m.Version <= version })

	return set.PendingScript(pending, hasSchema), nil
}

// readVersion returns the newest recorded migration. If row-level security hides all of them, the error wraps
// [ErrInvalidConfig], because the tables would otherwise seem to be missing.
func (t Table) readVersion(ctx context.Context, db DB) (version int, err error) {
	var hasRowSecurity bool

	row := db.QueryRow(ctx, t.qualify(schemaVersionSQL), unprepared, t.qualify("{schema}.inbox_migration"))
	if err := row.Scan(&version, &hasRowSecurity); err != nil {
		return 0, err
	}

	if version == 0 && hasRowSecurity {
		return 0, fmt.Errorf("%w: row-level security hides the rows of inbox_migration: %s", ErrInvalidConfig, rowSecurityHint)
	}

	return version, nil
}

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
func (s *store) checkSchema(ctx context.Context) error {
	for s.waitForDatabase(ctx) {
		version, err := s.readSchemaVersion(ctx)
		if err == nil {
			return s.checkSchemaVersion(version)
		}
		if errors.Is(err, ErrInvalidConfig) {
			return err
		}

		switch pg.SQLState(err) {
		case pgerrcode.UndefinedTable:
			return fmt.Errorf("%w: %w: %s; %s", ErrSchemaOutdated, err, migrateHint, droppedHint)
		case pgerrcode.InsufficientPrivilege:
			return fmt.Errorf("%w: %s", err, grantsHint)
		}

		s.cfg.Logger.Warn("cannot read the schema version, retrying", "error", err)
		sleepWithJitter(ctx, time.Second)
	}

	return nil
}

// readSchemaVersion returns the recorded version, provided that all tables are usable.
func (s *store) readSchemaVersion(ctx context.Context) (int, error) {
	ctx, cancel := context.WithTimeout(ctx, statementTimeout)
	defer cancel()

	if _, err := s.pool.Exec(ctx, s.sql(probeTablesSQL)); err != nil {
		return 0, err
	}

	return s.cfg.Table.readVersion(ctx, s.pool)
}

func (s *store) checkSchemaVersion(version int) error {
	latest := migrations.Inbox("").Latest()
	if version < latest {
		return fmt.Errorf("%w: version %d, need %d: %s", ErrSchemaOutdated, version, latest, migrateHint)
	}

	if version > latest {
		s.cfg.Logger.Warn("the inbox schema is newer than this release", "version", version, "supported", latest)
	}

	return nil
}

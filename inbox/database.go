package inbox

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/outbox-cdc/outbox-cdc/migrations"
)

// statementTimeout bounds what this package itself does in the database. A connection may be
// half-open, and a frozen process may hold a row.
const (
	statementTimeout = 5 * time.Second
	rollbackTimeout  = 2 * time.Second

	triesMax = 10 // of a transaction that lost a race or its connection, until that counts as a failure
	tryDelay = 5 * time.Millisecond
)

var (
	errLocked         = errors.New("another transaction holds the inbox row of the event")
	errDatabaseDown   = errors.New("the database cannot be used")
	errConnectionLost = errors.New("the connection was lost")
)

const schemaVersionSQL = "SELECT coalesce(max(version), 0) FROM inbox_migration"

// checkTables returns an error if the schema is too old, incomplete or inaccessible.
func (c *Consumer) checkTables(ctx context.Context) error {
	for c.awaitDatabase(ctx) {
		version, err := c.readSchemaVersion(ctx)

		switch latest := migrations.Inbox("").Latest(); {
		case sqlState(err) == "42P01":
			return fmt.Errorf("the inbox schema is missing or too old: %w: run `outbox-cdc migrate up --inbox`", err)
		case sqlState(err) == "42501":
			return fmt.Errorf("%w: `outbox-cdc migrate sql --inbox` ends with the grants that a consumer needs", err)
		case err != nil:
			c.cfg.Logger.Warn("cannot read the schema version, retrying", "error", err)
			wait(ctx, time.Second)
			continue
		case version < latest:
			return fmt.Errorf("the inbox schema is too old: version %d, need %d: run `outbox-cdc migrate up --inbox`", version, latest)
		case version > latest:
			c.cfg.Logger.Warn("the inbox schema is newer than this release", "version", version, "supported", latest)
		}

		break
	}

	return nil
}

// readSchemaVersion returns the recorded version, provided that all tables are readable.
func (c *Consumer) readSchemaVersion(ctx context.Context) (version int, err error) {
	for _, table := range []string{"inbox", "inbox_attempt", "inbox_dead_letter", "inbox_version"} {
		if _, err := c.pool.Exec(ctx, "SELECT FROM "+table+" LIMIT 0"); err != nil {
			return 0, err
		}
	}

	err = c.pool.QueryRow(ctx, schemaVersionSQL).Scan(&version)

	return version, err
}

// awaitDatabase returns true when the database answers, and false when ctx is done.
func (c *Consumer) awaitDatabase(ctx context.Context) bool {
	for delay := 50 * time.Millisecond; ; delay = min(2*delay, 5*time.Second) {
		pinging, cancel := context.WithTimeout(ctx, statementTimeout)
		err := c.pool.Ping(pinging)
		cancel()
		if err == nil {
			if c.databaseDown.Swap(false) {
				c.cfg.Logger.Info("the database can be used again")
			}
			return true
		}
		if ctx.Err() == nil && !c.databaseDown.Swap(true) {
			c.cfg.Logger.Warn("the database cannot be used: events wait", "error", err)
		}
		if !wait(ctx, delay) {
			return false
		}
	}
}

// repeat runs a transaction again after a conflict or an outage.
func (c *Consumer) repeat(ctx context.Context, transact func() error) error {
	for n := 1; ; n++ {
		err := transact()
		outage := isOutage(err)
		if err == nil || n == triesMax || !outage && !isConflict(err) || !wait(ctx, tryDelay<<n) {
			return err
		}
		if outage && !c.awaitDatabase(ctx) {
			return ctx.Err()
		}
	}
}

// inTx runs work in a transaction and commits it. After an error nothing of it is left.
func (c *Consumer) inTx(ctx context.Context, work func(pgx.Tx) error) (err error) {
	beginning, cancel := context.WithTimeout(ctx, statementTimeout)
	defer cancel()
	conn, err := c.pool.Acquire(beginning)
	if err != nil {
		return fmt.Errorf("%w: %w", errDatabaseDown, err)
	}
	defer conn.Release()
	tx, err := conn.Begin(beginning)
	if err != nil {
		return fmt.Errorf("%w: begin transaction: %w", errDatabaseDown, err)
	}
	defer func() {
		lost := conn.Conn().IsClosed() && sqlState(err) == "" && !errors.Is(err, context.DeadlineExceeded) && !errors.Is(err, errLocked)
		if err != nil && lost {
			err = fmt.Errorf("%w: %w", errConnectionLost, err)
		}
		ending, cancel := context.WithTimeout(context.WithoutCancel(ctx), rollbackTimeout)
		defer cancel()
		_ = tx.Rollback(ending) // without effect after a commit; if it fails, the connection is closed
	}()
	if err := work(tx); err != nil {
		return err
	}
	committing, cancel := context.WithTimeout(ctx, c.cfg.HandlerTimeout)
	defer cancel()
	if err := tx.Commit(committing); err != nil {
		return fmt.Errorf("commit transaction: %w", err)
	}
	return nil
}

// sqlState returns the code of an error of PostgreSQL, "" for others.
func sqlState(err error) string {
	var pg *pgconn.PgError
	if errors.As(err, &pg) {
		return pg.Code
	}
	return ""
}

// isConflict reports whether a transaction lost against another one.
func isConflict(err error) bool {
	code := sqlState(err)
	return code == "40001" || code == "40P01"
}

// isOutage reports whether the database could not be used, whatever the statement.
func isOutage(err error) bool {
	switch code := sqlState(err); {
	case errors.Is(err, errDatabaseDown), errors.Is(err, errConnectionLost):
		return true
	case strings.HasPrefix(code, "08"), strings.HasPrefix(code, "53"): // connection lost; no resources
		return true
	default:
		return slices.Contains([]string{"25006", "57P01", "57P02", "57P03"}, code) // read only; stopping, crashed, starting
	}
}

// locked returns errLocked if a statement waited too long, by our timeout or one of the session.
func locked(err error) error {
	if code := sqlState(err); errors.Is(err, context.DeadlineExceeded) || code == "55P03" || code == "57014" {
		return errLocked
	}
	return err
}

// wait returns true after about d, and false when ctx is done.
func wait(ctx context.Context, d time.Duration) bool {
	select {
	case <-ctx.Done():
		return false
	case <-time.After(d*3/4 + rand.N(d/2+1)): //nolint:gosec // no secret
		return true
	}
}

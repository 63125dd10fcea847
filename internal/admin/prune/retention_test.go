package prune

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/stream"
	"github.com/outbox-cdc/outbox-cdc/internal/test/outboxtest"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// The tests in this file write the ledger themselves. A row's event ID is its number.
const (
	columnsSQL      = `(event_id int, occurred_at timestamptz, UNIQUE (event_id, occurred_at))`
	plainTableSQL   = `CREATE TABLE outbox ` + columnsSQL
	timelessSQL     = `CREATE TABLE outbox (event_id int PRIMARY KEY)`
	partitionedSQL  = plainTableSQL + ` PARTITION BY RANGE (occurred_at);` + partitionsOfSQL
	partitionsOfSQL = `
		CREATE TABLE first PARTITION OF outbox FOR VALUES FROM ('2001-01-01') TO ('2002-01-01');
		CREATE TABLE second PARTITION OF outbox FOR VALUES FROM ('2002-01-01') TO ('2003-01-01');
		CREATE TABLE open PARTITION OF outbox FOR VALUES FROM ('2020-01-01') TO ('9000-01-01');
		CREATE TABLE rest PARTITION OF outbox DEFAULT`

	remainingSQL      = `SELECT event_id FROM outbox ORDER BY 1`
	leafPartitionsSQL = `SELECT relid::text FROM pg_partition_tree('outbox') WHERE isleaf ORDER BY 1`
	markedSQL         = `SELECT source || ' ' || event_ids[1] FROM outbox_cdc.outbox_receipt WHERE pruned ORDER BY source, id`

	// Times of rows, by their partition.
	inFirst, inSecond, inRest, inOpen = "'2001-06-01'", "'2002-06-01'", "'2010-06-01'", "'2021-06-01'"

	// Ages of receipts, for a retention period of an hour.
	old, young = "2 hours", "1 minute"

	// pageSize is the number of events in a page of receipts.
	pageSize = 10_000
)

// ledgerTest is an outbox "shop", and possibly other shards of the same table. All publish to one stream.
type ledgerTest struct {
	*outboxtest.Fixture

	t         *testing.T
	stream    countingStream
	retention time.Duration
}

func newLedgerTest(t *testing.T, createTable string) *ledgerTest {
	f := outboxtest.New(t, outboxtest.Options{CreateTable: createTable})
	f.Exec("ALTER PUBLICATION " + f.Outbox.Publication + " SET (publish_via_partition_root = true)")

	return &ledgerTest{Fixture: f, t: t, retention: time.Hour}
}

func (l *ledgerTest) addOutbox(source string) definition.Outbox {
	other := l.Outbox
	other.Source = source
	other.Slot += "_" + source
	other.Publication += "_" + source

	l.Exec(definition.InsertSQL(other), "CREATE PUBLICATION "+other.Publication+" FOR TABLE outbox"+
		" WITH (publish = 'insert', publish_via_partition_root = true)")

	return other
}

func (l *ledgerTest) insert(first, last int, at string) {
	l.Exec(fmt.Sprintf("INSERT INTO outbox (event_id, occurred_at) SELECT generate_series(%d, %d), %s", first, last, at))
}

// store writes a stored receipt, and the messages of its events except for the missing ones.
func (l *ledgerTest) store(source, age string, first, last int, missing ...int) {
	const storeSQL = `
		INSERT INTO outbox_cdc.outbox_receipt (source, state, number, event_ids, first_seq, last_seq, stored_at, stored_by)
		SELECT '%[1]s', 'stored', coalesce(max(number), 0) + 1, ARRAY(SELECT generate_series(%[3]d, %[4]d)::text),
		       %[5]d, %[6]d, now() - interval '%[2]s', '1'
		FROM outbox_cdc.outbox_receipt WHERE source = '%[1]s'`

	firstSeq := len(l.stream.Stream) + 1

	for id := first; id <= last; id++ {
		message := stream.MessageInfo{Sequence: uint64(len(l.stream.Stream) + 1), Source: "7/" + source, EventID: fmt.Sprint(id)}
		if slices.Contains(missing, id) {
			message.Source = "7/stranger"
		}

		l.stream.Stream = append(l.stream.Stream, message)
	}

	l.Exec(fmt.Sprintf(storeSQL, source, age, first, last, firstSeq, len(l.stream.Stream)))
}

// republish is like store for events that are published from the table.
func (l *ledgerTest) republish(source, age string, first, last int) {
	l.store(source, age, first, last)
	l.Exec(`
		UPDATE outbox_cdc.outbox_receipt
		SET reasons = array_fill('replay'::text, ARRAY[events])
		WHERE id = (SELECT max(id) FROM outbox_cdc.outbox_receipt)`)
}

// record writes a request, a skip or an incident for some events, depending on the state.
func (l *ledgerTest) record(source, state, age string, first, last int) {
	const (
		requestSQL = `
			INSERT INTO outbox_cdc.outbox_request (source, reason, requested_at, event_ids)
			VALUES ('%[1]s', 'replay', now() - interval '%[3]s', ARRAY(SELECT generate_series(%[4]d, %[5]d)::text))`

		receiptSQL = `
			INSERT INTO outbox_cdc.outbox_receipt (source, kind, state, stored_at, event_ids)
			VALUES ('%[1]s', CASE '%[2]s' WHEN 'skipped' THEN 'skip' ELSE 'incident' END, '%[2]s',
			        now() - interval '%[3]s', ARRAY(SELECT generate_series(%[4]d, %[5]d)::text))`
	)

	statement := receiptSQL
	if state == "queued" {
		statement = requestSQL
	}

	l.Exec(fmt.Sprintf(statement, source, state, age, first, last))
}

func (l *ledgerTest) addDeadLetter(id int) {
	l.Exec(fmt.Sprintf(`
		INSERT INTO outbox_cdc.outbox_dead_letter (source, position, event_id, reason_code, reason, attempts)
		VALUES ('7/shop', '1:0/8:%[1]d', '%[1]d', '', '', 1)`, id))
}

func (l *ledgerTest) run(ctx context.Context, hooks outboxtest.Hooks, isDryRun bool) (Result, error) {
	conn := l.ConnectWith(hooks) //nolint:contextcheck // The connection lasts as long as the fixture.

	return Run(ctx, conn, &l.stream, l.Outbox, Options{Retention: l.retention, DryRun: isDryRun})
}

// expect checks that a dry run and then a real one have the same result.
func (l *ledgerTest) expect(deleted, kept int64) {
	l.t.Helper()

	for _, isDryRun := range []bool{true, false} {
		l.stream.messages = 0

		got, err := l.run(l.Context(), outboxtest.Hooks{}, isDryRun)
		if err != nil || got.Deleted != deleted || got.Kept != kept {
			l.t.Fatalf("dry run %t: got %+v, %v, want %d deleted and %d kept", isDryRun, got, err, deleted, kept)
		}
	}
}

// forEachLayout runs a test on a plain table, and on one whose rows inRest are in the default partition.
func forEachLayout(t *testing.T, test func(*ledgerTest)) {
	for name, createTable := range map[string]string{"plain": plainTableSQL, "partitioned": partitionedSQL} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			test(newLedgerTest(t, createTable))
		})
	}
}

func TestReceiptAndTimeDecideTheRetention(t *testing.T) {
	t.Parallel()

	forEachLayout(t, func(l *ledgerTest) {
		// Each receipt names an old row, one without a time, and a new one.
		for first := 10; first <= 40; first += 10 {
			l.insert(first, first, inRest)
			l.insert(first+1, first+1, "NULL")
			l.insert(first+2, first+2, "now()")
		}

		l.store("shop", old, 10, 12)
		l.record("shop", "skipped", old, 20, 22)
		l.store("shop", young, 30, 32)
		l.record("shop", "skipped", young, 40, 42)

		l.expect(5, 0)
		l.ExpectRows(remainingSQL, "12", "22", "30", "31", "32", "41", "42")
		l.ExpectRows(markedSQL, "shop 10", "shop 20", "shop 40")
	})
}

func TestTableWithoutATimeFollowsItsReceipts(t *testing.T) {
	t.Parallel()

	l := newLedgerTest(t, timelessSQL)
	l.Exec("INSERT INTO outbox SELECT generate_series(1, 6)")

	l.store("shop", old, 1, 2, 2)
	l.record("shop", "skipped", old, 3, 3)
	l.store("shop", young, 4, 4)
	l.record("shop", "skipped", young, 5, 5)
	l.expect(2, 1)

	// A row that an operator has given up only has to wait.
	l.record("shop", "skipped", young, 2, 2)
	l.expect(0, 0)
	l.ExpectRows(remainingSQL, "2", "4", "5", "6")
}

func TestUnusableTimeColumnIsRefused(t *testing.T) {
	t.Parallel()

	for change, want := range map[string]fault.Code{
		"DROP at":                        fault.CodeColumnMissing,
		"ALTER at TYPE timestamp":        fault.CodeTableColumnType,
		"ALTER at TYPE text":             fault.CodeTableColumnType,
		"ALTER at TYPE bigint USING 123": fault.CodeTableColumnType,
	} {
		f := outboxtest.New(t, outboxtest.Options{
			CreateTable: "CREATE TABLE outbox (event_id int PRIMARY KEY, at timestamptz)",
			Columns:     "occurred_at=at",
		})
		f.Exec("ALTER TABLE outbox " + change)

		_, err := Run(f.Context(), f.Conn, outboxtest.Stream{}, f.Outbox, Options{Retention: time.Hour})
		if !fault.Is(err, want) {
			t.Errorf("%s: got %v, want code %s", change, err, want)
		}
	}
}

func TestNeededRowsStayDespiteTheirReceipts(t *testing.T) {
	t.Parallel()

	forEachLayout(t, func(l *ledgerTest) {
		l.insert(1, 5, inRest)
		l.store("shop", old, 1, 3)
		l.store("shop", old, 4, 5)

		l.record("shop", "queued", young, 1, 1)
		l.addDeadLetter(2)
		l.Exec("INSERT INTO outbox_cdc.outbox_gap (source, event_ids) VALUES ('shop', '{3}')")

		l.expect(2, 3)
		l.ExpectRows(remainingSQL, "1", "2", "3")
		l.ExpectRows(markedSQL, "shop 4")
	})
}

func TestLeadingRowsHoldUpNoOthers(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	// More receipts than the search for obsolete ones reads at a time, with more events than a page.
	const (
		leadingRows = 600 * 20

		leadingReceiptsSQL = `
			INSERT INTO outbox_cdc.outbox_receipt (source, kind, state, stored_at, event_ids)
			SELECT 'shop', 'skip', 'skipped', now() - interval '1 day', ARRAY(SELECT generate_series(n * 20 - 19, n * 20)::text)
			FROM generate_series(1, 600) n`
	)

	for name, c := range map[string]struct {
		at                   string
		isQueued             bool
		deleted, kept, stays int64
	}{
		"without a time": {at: "NULL", deleted: leadingRows + 5},
		"in the future":  {at: "'8000-01-01'", deleted: 5, stays: 600},
		"queued":         {at: inRest, isQueued: true, deleted: 5, kept: leadingRows, stays: 600},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			l := newLedgerTest(t, plainTableSQL)
			l.insert(1, leadingRows, c.at)
			l.insert(leadingRows+1, leadingRows+5, inRest)

			l.Exec(leadingReceiptsSQL)
			l.record("shop", "skipped", old, leadingRows+1, leadingRows+5)
			l.Exec("UPDATE outbox_cdc.outbox_receipt SET stored_by = '1'")

			if c.isQueued {
				l.record("shop", "queued", young, 1, leadingRows)
			}

			l.expect(c.deleted, c.kept)
			l.ExpectRows("SELECT count(*) FROM outbox_cdc.outbox_receipt WHERE state = 'skipped'", fmt.Sprint(c.stays))
		})
	}
}

func TestRowOfSeveralReceiptsCountsOnce(t *testing.T) {
	t.Parallel()

	forEachLayout(t, func(l *ledgerTest) {
		l.insert(1, 4, inRest)

		// The second page replays row 1 twice, repairs row 2, and has lost row 3 again. The repair of row 4 is young.
		l.store("shop", old, 1, pageSize, 2, 3, 4)
		l.republish("shop", old, 1, 1)
		l.store("shop", old, 1, 3, 3)
		l.republish("shop", young, 4, 4)

		l.expect(2, 1)
		l.ExpectRows(remainingSQL, "3", "4")
	})
}

func TestEveryReceiptOfADeletedRowIsMarked(t *testing.T) {
	t.Parallel()

	for name, c := range map[string]struct{ createTable, at string }{
		"deleted": {plainTableSQL, inRest},
		"dropped": {partitionedSQL, inFirst},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			l := newLedgerTest(t, c.createTable)
			l.insert(1, 2, c.at)
			l.insert(3, 4, "now()")

			// Row 1 was recovered once more, and row 2 was given up. Rows 3 and 4 are not due.
			l.store("shop", old, 3, 4)
			l.store("shop", old, 1, 1)
			l.store("shop", young, 2, 2, 2)
			l.record("shop", "skipped", young, 2, 2)
			l.republish("shop", young, 1, 1)

			l.expect(2, 0)
			l.ExpectRows(markedSQL, "shop 1", "shop 2", "shop 2", "shop 1")
		})
	}
}

func TestKeptRowHoldsUpOnlyItsPartition(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	for name, c := range map[string]struct {
		prepare func(*ledgerTest)
		kept    int64
	}{
		"no message":    {func(l *ledgerTest) { l.store("shop", old, 1, 1, 1) }, 3},
		"dead letter":   {func(l *ledgerTest) { l.addDeadLetter(1) }, 3},
		"no receipt":    {func(*ledgerTest) {}, 0},
		"young receipt": {func(l *ledgerTest) { l.store("shop", young, 1, 1) }, 0},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			l := newLedgerTest(t, partitionedSQL)
			l.insert(1, 3, inFirst)
			l.insert(4, 5, inSecond)
			l.insert(6, 6, inRest)
			l.insert(7, 7, inOpen)

			c.prepare(l)
			l.store("shop", old, 2, 3)
			l.store("shop", old, 4, 7)

			l.expect(3, c.kept)
			l.ExpectRows(remainingSQL, "1", "2", "3", "7")
			l.ExpectRows(leafPartitionsSQL, "first", "open", "rest")
			l.ExpectRows(markedSQL, "shop 4")
		})
	}
}

func TestPinnedPartitionIsNotCheckedAgain(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	l := newLedgerTest(t, partitionedSQL)
	l.insert(1, pageSize+5, inFirst)
	l.store("shop", old, 1, pageSize, 7)
	l.store("shop", old, pageSize+1, pageSize+5)

	l.expect(0, pageSize+5)

	l.addOutbox("other")
	l.expect(0, pageSize+5)
	if l.stream.messages != pageSize {
		t.Errorf("read %d messages, want only the first page with a shared row", l.stream.messages)
	}

	l.addDeadLetter(7)
	l.expect(0, pageSize+5)
	if l.stream.messages != 0 {
		t.Errorf("read %d messages despite a dead letter", l.stream.messages)
	}
}

func TestReplayedMessageReleasesItsPartition(t *testing.T) {
	t.Parallel()

	l := newLedgerTest(t, partitionedSQL)
	l.insert(1, 3, inFirst)
	l.store("shop", old, 1, pageSize, 2)
	l.republish("shop", old, 2, 2)

	l.expect(3, 0)
	l.ExpectRows(leafPartitionsSQL, "open", "rest")
}

func TestLateRowSavesItsPartition(t *testing.T) {
	t.Parallel()

	l := newLedgerTest(t, partitionedSQL)
	l.insert(1, 2, inFirst)
	l.store("shop", old, 1, 2)

	got, err := l.run(l.Context(), outboxtest.Hooks{Before: func(sql string) {
		if strings.Contains(sql, "LOCK TABLE public.first") {
			l.Exec("DELETE FROM outbox WHERE event_id = 2")
			l.insert(3, 3, inFirst)
		}
	}}, false)
	if err != nil || got.Deleted != 0 {
		t.Fatalf("got %+v, %v, want nothing deleted", got, err)
	}

	l.ExpectRows(remainingSQL, "1", "3")
	l.ExpectRows(markedSQL)
}

func TestDryRunDoesNotWaitForWriters(t *testing.T) {
	t.Parallel()

	l := newLedgerTest(t, partitionedSQL)
	l.insert(1, 2, inFirst)
	l.store("shop", old, 1, 2)

	commit := l.Begin("LOCK TABLE public.outbox, outbox_cdc.outbox_receipt IN SHARE ROW EXCLUSIVE MODE")
	defer commit()

	if got, err := l.run(l.Context(), outboxtest.Hooks{}, true); err != nil || got.Deleted != 2 {
		t.Errorf("got %+v, %v, want 2 rows", got, err)
	}
}

func TestInterruptedRunKeepsItsProgress(t *testing.T) {
	t.Parallel()

	forEachLayout(t, func(l *ledgerTest) {
		l.insert(1, 2, inFirst)
		l.insert(pageSize+1, pageSize+3, inSecond)
		l.store("shop", old, 1, pageSize)
		l.store("shop", old, pageSize+1, pageSize+3)

		ctx, cancel := context.WithCancel(l.Context())
		defer cancel()

		// The run is interrupted while it proves the second page.
		_, err := l.run(ctx, outboxtest.Hooks{Before: func(string) {
			if l.stream.messages > pageSize {
				cancel()
			}
		}}, false)
		if !errors.Is(err, context.Canceled) {
			l.t.Fatalf("got %v, want a cancellation", err)
		}

		l.ExpectRows("SELECT count(*) FROM outbox", "3")
		l.expect(3, 0)
	})
}

// rowsRead makes a dry run, and returns the number of rows and index entries that it has read from some relations.
// Each probe of an index counts as well.
func (l *ledgerTest) rowsRead(relations string, wantDeleted int64) int64 {
	l.t.Helper()

	before := l.readStatistics(l.Connect(), relations)
	conn := l.Connect()

	got, err := Run(l.Context(), conn, &l.stream, l.Outbox, Options{Retention: l.retention, DryRun: true})
	if err != nil || got.Deleted != wantDeleted {
		l.t.Fatalf("got %+v, %v, want %d deleted", got, err, wantDeleted)
	}

	return l.readStatistics(conn, relations) - before
}

// readStatistics ends a session, which makes it report its statistics. Before PostgreSQL 15 they arrive later, so
// the session finally scans a table of its own, whose count shows that they have.
func (l *ledgerTest) readStatistics(conn *pg.Conn, relations string) (rows int64) {
	const statisticsSQL = `
		SELECT sum(pg_stat_get_tuples_returned(oid) + pg_stat_get_numscans(oid))::bigint
		FROM pg_class
		WHERE relname ~ $1
		HAVING pg_stat_get_numscans($2::text::regclass) > 0
		   AND (SELECT count(*) FROM pg_stat_activity WHERE datname = current_database()) = 1`

	marker := "public." + testenv.UniqueName("marker")
	if _, err := conn.Exec(l.Context(), "CREATE TABLE "+marker+" (); TABLE "+marker); err != nil {
		l.t.Fatal(err)
	}

	conn.Release(l.Context())

	testenv.Eventually(l.t, testenv.Timeout, func() error {
		return l.Conn.QueryRow(l.Context(), statisticsSQL, relations, marker).Scan(&rows)
	})

	return rows
}

func TestEachReceiptAndMessageIsReadOnce(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	const pages = 4

	l := newLedgerTest(t, plainTableSQL)
	l.insert(1, pages*pageSize, inRest)

	for first := 1; first < pages*pageSize; first += pageSize {
		l.store("shop", old, first, first+pageSize-1)
	}

	// A large gap must not be read for each page.
	l.Exec("INSERT INTO outbox_cdc.outbox_gap (source, event_ids) SELECT 'shop', ARRAY(SELECT generate_series(-50000, -1)::text)")

	var gapReads int

	got, err := l.run(l.Context(), outboxtest.Hooks{Before: func(sql string) {
		if strings.Contains(sql, "outbox_gap WHERE source = 'shop'") {
			gapReads++
		}
	}}, false)
	if err != nil || got.Deleted != pages*pageSize {
		t.Fatalf("got %+v, %v, want all rows deleted", got, err)
	}

	if l.stream.messages != pages*pageSize || gapReads != 1 {
		t.Errorf("read %d messages and the gap %d times, want each once", l.stream.messages, gapReads)
	}
}

const youngReceiptsSQL = `
	INSERT INTO outbox_cdc.outbox_receipt (source, state, number, event_ids, stored_at)
	SELECT 'shop', 'stored', n + 1, ARRAY[n::text], now() - interval '2 hours' FROM generate_series(1, 20000) n`

func TestIdleRunSparesYoungReceiptsAndRows(t *testing.T) {
	t.Parallel()

	l := newLedgerTest(t, plainTableSQL)
	l.retention = 24 * time.Hour
	l.insert(1, 1000, "now()")
	l.record("shop", "skipped", "2 hours", 1, 1000)
	l.Exec(youngReceiptsSQL)

	if rows := l.rowsRead("^outbox_receipt", 0); rows == 0 || rows > 5000 {
		t.Errorf("read %d of 20,000 receipts", rows)
	}
	if rows := l.rowsRead("^outbox(_event.*)?$", 0); rows > 1100 {
		t.Errorf("%d reads for 1,000 adopted rows, want one scan", rows)
	}
}

func TestDeletingARowSparesTheYoungReceipts(t *testing.T) {
	t.Parallel()

	l := newLedgerTest(t, plainTableSQL)
	l.retention = 24 * time.Hour
	l.insert(0, 0, inRest)
	l.record("shop", "skipped", "2 days", 0, 0)
	l.Exec(youngReceiptsSQL)

	for _, statement := range []string{"SELECT", "ANALYZE"} {
		l.Exec(statement)

		if rows := l.rowsRead("^outbox_receipt", 1); rows > 5000 {
			t.Errorf("after %s: read %d of 20,000 receipts", statement, rows)
		}
	}
}

func TestOpenPartitionsAreNeverProbed(t *testing.T) {
	t.Parallel()

	l := newLedgerTest(t, partitionedSQL)
	l.insert(1, 50, inFirst)
	l.insert(51, 100, inRest)
	l.insert(101, 150, inOpen)
	l.store("shop", old, 1, 150)

	if rows := l.rowsRead("^open", 100); rows != 0 {
		t.Errorf("%d reads of the open partition", rows)
	}
}

func TestLastOfTheShardsDropsTheirPartition(t *testing.T) {
	t.Parallel()

	l := newLedgerTest(t, partitionedSQL)
	other := l.addOutbox("other")

	l.Exec("ALTER PUBLICATION "+l.Outbox.Publication+" SET TABLE outbox WHERE (event_id <= 2)",
		"ALTER PUBLICATION "+other.Publication+" SET TABLE outbox WHERE (event_id > 2)")
	l.insert(1, 5, inFirst)
	l.store("shop", old, 1, 2)
	l.store("other", old, 3, 5)

	l.expect(2, 0)
	l.ExpectRows(remainingSQL, "3", "4", "5")
	l.ExpectRows(markedSQL, "shop 1")

	l.Outbox = other
	l.expect(3, 0)
	l.ExpectRows(leafPartitionsSQL, "open", "rest")
}

func TestRollbackDuringARunKeepsItsRows(t *testing.T) {
	t.Parallel()

	for name, change := range map[string]string{
		"queued":      "UPDATE outbox_cdc.outbox_receipt SET state = 'queued' WHERE number = 3",
		"republished": "DELETE FROM outbox_cdc.outbox_receipt WHERE number = 3",
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			l := newLedgerTest(t, plainTableSQL)
			l.insert(1, 1, inRest)
			l.insert(pageSize+1, pageSize+1, inRest)
			l.store("shop", old, 1, pageSize)
			l.store("shop", old, pageSize+1, pageSize+1)
			l.store("shop", young, -1, -1)

			// With this many queued events, the run does not copy all of them again for its second page.
			l.record("shop", "queued", young, -100, -2)

			_, err := l.run(l.Context(), outboxtest.Hooks{Before: func(string) {
				if l.stream.messages > pageSize {
					l.Exec(change)
				}
			}}, false)
			if err != nil {
				t.Fatal(err)
			}

			l.ExpectRows(remainingSQL, fmt.Sprint(pageSize+1))
		})
	}
}

func TestLateReplaySavesItsRowDuringABackfill(t *testing.T) {
	t.Parallel()

	forEachLayout(t, func(l *ledgerTest) {
		l.insert(1, 1, inRest)
		l.insert(pageSize+1, pageSize+2, inRest)
		l.store("shop", old, 1, pageSize)
		l.store("shop", old, pageSize+1, pageSize+2)

		// With this many queued events, the run does not copy all of them again for its second page.
		l.record("shop", "queued", young, -100, -1)

		// The replay takes its ID before another request, but commits only while the second page is checked.
		commitReplay := sync.OnceFunc(l.Begin(fmt.Sprintf(
			"INSERT INTO outbox_cdc.outbox_request (source, reason, event_ids) VALUES ('shop', 'replay', '{%d}')", pageSize+1)))
		l.record("shop", "queued", young, -101, -101)

		_, err := l.run(l.Context(), outboxtest.Hooks{Before: func(string) {
			if l.stream.messages > pageSize {
				commitReplay()
			}
		}}, false)
		if err != nil {
			l.t.Fatal(err)
		}

		l.ExpectRows(remainingSQL, fmt.Sprint(pageSize+1))
	})
}

func TestLateReplaySavesItsPartition(t *testing.T) {
	t.Parallel()

	l := newLedgerTest(t, partitionedSQL)
	l.insert(1, 2, inFirst)
	l.insert(3, 3, inSecond)
	l.store("shop", old, 1, 3)

	got, err := l.run(l.Context(), outboxtest.Hooks{Before: func(sql string) {
		if strings.Contains(sql, "LOCK TABLE public.first") {
			l.record("shop", "queued", young, 1, 1)
		}
	}}, false)
	if err != nil || got.Deleted != 1 || got.Kept != 2 {
		t.Fatalf("got %+v, %v, want 1 deleted and 2 kept", got, err)
	}

	l.ExpectRows(remainingSQL, "1", "2")
}

func TestRowsThatAnotherOutboxPublishesStay(t *testing.T) {
	t.Parallel()

	forEachLayout(t, func(l *ledgerTest) {
		other := l.addOutbox("other")
		l.insert(1, 2, inFirst)
		l.insert(3, 5, inSecond)
		l.store("shop", old, 1, 5)
		l.expect(0, 5)

		if hasRowFilters := testenv.Postgres(l.t).Major() >= 15; hasRowFilters {
			l.Exec("ALTER PUBLICATION " + other.Publication + " SET TABLE outbox WHERE (event_id > 2)")
			l.expect(2, 3)
		}
	})
}

package setup_test

import (
	"fmt"
	"os"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/jackc/pgerrcode"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/admin/setup"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/test/outboxtest"
	"github.com/outbox-cdc/outbox-cdc/internal/test/setuptest"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
	"github.com/outbox-cdc/outbox-cdc/migrations"
)

func TestMain(m *testing.M) { os.Exit(testenv.Main(m)) }

func TestWhatSetupCreatesHasNoFindings(t *testing.T) {
	o := setuptest.New(t)

	if findings := o.Preflight(); len(findings) > 0 {
		t.Errorf("unexpected findings: %v", findings)
	}
	if err := o.Setup(); err != nil {
		t.Errorf("second setup: %v", err)
	}
}

func TestPlanFailsIfTheTableIsUnreadable(t *testing.T) {
	f := outboxtest.New(t, outboxtest.Options{})

	// The table is gone only for the statement that describes its columns.
	const marker = "AS is_padded"

	conn := f.ConnectWith(outboxtest.Hooks{
		Before: func(sql string) {
			if strings.Contains(sql, marker) {
				f.Exec("ALTER TABLE outbox RENAME TO hidden")
			}
		},
		After: func(sql string, _ int64) {
			if strings.Contains(sql, marker) {
				f.Exec("ALTER TABLE hidden RENAME TO outbox")
			}
		},
	})

	_, err := setup.NewPlanner(f.Context(), conn, nil, setup.Options{Outbox: f.Outbox, NoStream: true, NoSlot: true})
	if pg.SQLState(err) != pgerrcode.UndefinedTable {
		t.Errorf("got %v, want undefined_table", err)
	}
}

func TestSetupAcceptsKeywordsAsNames(t *testing.T) {
	o := setuptest.Empty(t, testenv.Postgres(t))
	o.Table = decode.TableName{Schema: "order", Name: "user"}
	o.Publication = "all"
	o.MustSetup()

	o.Exec(`ALTER PUBLICATION "all" DROP TABLE "order"."user"`)
	for _, finding := range o.Preflight() {
		o.Exec(finding.Fix)
	}

	if findings := o.Preflight(); len(findings) > 0 {
		t.Errorf("unexpected findings: %v", findings)
	}
}

func TestFirstSetupSaysHowManySlotsItNeeds(t *testing.T) {
	t.Parallel()

	server := testenv.CopyPostgres(t, map[string]string{"max_replication_slots": "1"})

	failure := fault.Classify(setuptest.Empty(t, server).Setup())
	if failure.Code != fault.CodeServerSlots || !strings.Contains(failure.What, "two free") {
		t.Errorf("got %v, want an error that asks for two free slots", failure)
	}
}

func TestSetupWarnsIfWALIsUnlimited(t *testing.T) {
	t.Parallel()

	limited := testenv.CopyPostgres(t, map[string]string{"max_slot_wal_keep_size": "1GB"})

	for server, want := range map[*testenv.Cluster]bool{testenv.Postgres(t): true, limited: false} {
		warnings := setuptest.Empty(t, server).Plan().Plan.Findings.Warnings()

		if warnings.Has(fault.CodeServerWALLimit) != want {
			t.Errorf("got %v, want a warning: %t", warnings, want)
		}
	}
}

func TestSlotTimeoutNamesTheBlockingTransaction(t *testing.T) {
	o := setuptest.New(t)
	o.Exec("SELECT pg_drop_replication_slot('{name}')")

	const openTransaction = "BEGIN; SELECT outbox_append('order', '1', 'Placed')"
	writer := testenv.Connect(t, o.URL)
	if _, err := writer.Exec(o.Context(), openTransaction); err != nil {
		t.Fatal(err)
	}

	o.SlotTimeout = 300 * time.Millisecond
	failure := fault.Classify(o.Setup())

	pid := fmt.Sprint(writer.PgConn().PID())
	if failure.Class != fault.Transient || !strings.Contains(failure.Hint, pid) {
		t.Errorf("got %v with hint %q, want a transient error that names pid %s", failure, failure.Hint, pid)
	}

	slots := testenv.Query(t, o.URL, "SELECT slot_name::text FROM pg_replication_slots WHERE slot_name = $1", o.Slot)
	if len(slots) > 0 {
		t.Error("the slot was left behind")
	}

	o.Exec(failure.Hint)
	o.SlotTimeout = testenv.Timeout
	o.MustSetup()
}

func TestFixOfAGeneratedColumnWorks(t *testing.T) {
	o := setuptest.New(t)
	o.Exec("ALTER TABLE outbox DROP event_type, ADD event_type text GENERATED ALWAYS AS (aggregate_type) STORED")

	failure := fault.Classify(o.Setup())
	if failure.Code != fault.CodePublicationColumns {
		t.Fatalf("got %v, want %s", failure, fault.CodePublicationColumns)
	}

	o.Exec(failure.Hint)
	o.MustSetup()
}

func TestConcurrentMigrationsCreateEachOutboxTable(t *testing.T) {
	o := setuptest.Empty(t, testenv.Postgres(t))
	start := make(chan struct{})

	var runners sync.WaitGroup
	for _, table := range []string{"a", "a", "b", "b"} {
		conn := o.Connect()

		runners.Go(func() {
			<-start
			if err := setup.Migrate(t.Context(), conn, migrations.OutboxWithState("shop", table, migrations.DefaultStateSchema)); err != nil {
				t.Error(err)
			}
		})
	}

	close(start)
	runners.Wait()

	o.Exec("SELECT shop.a_append('order', '1', 'Placed'), shop.b_append('order', '1', 'Placed')")

	if recorded := testenv.Query(t, o.URL, "SELECT version::text FROM outbox_cdc.outbox_migration"); len(recorded) != 1 {
		t.Errorf("recorded %q, want one version", recorded)
	}
}

func TestPrintedGrantsCoverVersionAndReceipts(t *testing.T) {
	o := setuptest.New(t)

	role := testenv.UniqueName("role")
	for _, statement := range setup.RoleSQL(o.Outbox, catalog.Server{Database: testenv.DatabaseName(t, o.URL)}) {
		o.Exec(strings.NewReplacer("ROLE outbox_cdc", "ROLE "+role, "TO outbox_cdc", "TO "+role).Replace(statement))
	}
	defer o.Exec("DROP OWNED BY "+role, "DROP ROLE "+role)

	for privilege, code := range map[string]fault.Code{
		"SELECT ON outbox_cdc.outbox_migration": fault.CodeSchemaPrivileges,
		"DELETE ON outbox_cdc.outbox_receipt":   fault.CodeReceiptPrivileges,
		"INSERT ON outbox_cdc.outbox_gap":       fault.CodeReceiptPrivileges,
		"UPDATE ON outbox_cdc.outbox_source":    fault.CodeReceiptPrivileges,
	} {
		o.Exec("REVOKE " + privilege + " FROM " + role)

		findings := o.As(role).Preflight()
		if len(findings) != 1 || fault.Classify(findings.Fault()).Code != code {
			t.Fatalf("without %s: got %v, want only %s", privilege, findings, code)
		}

		o.Exec(findings[0].Fix)
	}
}

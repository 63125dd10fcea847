package provision_test

import (
	"strings"
	"sync"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/provision"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
	"github.com/outbox-cdc/outbox-cdc/migrations"
)

func (o outbox) preflight(t *testing.T) provision.Findings {
	t.Helper()

	findings, err := provision.Preflight(testenv.Context(t, testenv.Deadline), o.connect(t), o.opts.Outbox)
	if err != nil {
		t.Fatal(err)
	}

	return findings
}

func TestConcurrentMigrationsRecordEachOutboxOnce(t *testing.T) {
	o := outbox{url: testenv.Postgres(t).NewDatabase(t)}
	start := make(chan struct{})

	var runners sync.WaitGroup
	for _, table := range []string{"a", "a", "b", "b"} {
		conn := o.connect(t)
		runners.Go(func() {
			<-start
			if err := provision.Migrate(t.Context(), conn, migrations.Outbox("shop", table)); err != nil {
				t.Error(err)
			}
		})
	}
	close(start)
	runners.Wait()

	if got := testenv.Query(t, o.url, "SELECT table_name FROM shop.outbox_migration"); len(got) != 2*migrations.Outbox("shop", "a").Latest() {
		t.Errorf("recorded %q", got)
	}
}

func TestNewerSchemaOnlyWarns(t *testing.T) {
	o := newOutbox(t)
	o.exec(t, "INSERT INTO outbox_migration VALUES ('outbox', 999)")

	if findings := o.preflight(t); findings.Fault() != nil || !findings.Has("schema-newer") {
		t.Error(findings)
	}
}

func TestLockedReceiptsDoNotBlockInspection(t *testing.T) {
	o := newOutbox(t)
	if _, err := testenv.Connect(t, o.url).Exec(t.Context(), "BEGIN; LOCK outbox_receipt, outbox_source"); err != nil {
		t.Fatal(err)
	}

	if findings := o.preflight(t); len(findings) > 0 {
		t.Error(findings)
	}
}

func TestPrintedGrantsCoverVersionAndReceipts(t *testing.T) {
	admin := newOutbox(t)
	role := testenv.UniqueName("role")
	for _, sql := range provision.RoleSQL(admin.opts.Outbox, testenv.DatabaseName(t, admin.url)) {
		admin.exec(t, strings.ReplaceAll(sql, "outbox_cdc", role))
	}
	defer admin.exec(t, "DROP OWNED BY "+role, "DROP ROLE "+role)

	forwarder := outbox{url: testenv.WithUser(t, admin.url, role, ""), opts: admin.opts}
	for privilege, code := range map[string]string{
		"SELECT ON outbox_migration": "schema-privileges",
		"DELETE ON outbox_receipt":   "receipt-privileges",
		"UPDATE ON outbox_source":    "receipt-privileges",
	} {
		admin.exec(t, "REVOKE "+privilege+" FROM "+role)

		findings := forwarder.preflight(t)
		if len(findings) != 1 || codeOf(findings.Fault()) != code {
			t.Fatalf("without %s: %v", privilege, findings)
		}

		admin.exec(t, findings[0].Fix)
	}
}

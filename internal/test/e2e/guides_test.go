package e2e

import (
	"errors"
	"net/url"
	"path/filepath"
	"strings"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// The tests of dev and of drill cover the first and the last step.
func TestTutorialEndsWithOneInvoice(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newProductionOutbox(t)
	o.startStreaming()

	// Like dev, the tutorial connects as an administrator.
	logins := []string{"DATABASE_URL=" + o.databaseURL, "NATS_URL=" + o.natsURL}

	// Unlike go run, the program itself stops on a signal.
	billingPath := filepath.Join(t.TempDir(), "billing")
	if out, err := testenv.Go("build", "-o", billingPath, "../../../examples/billing").CombinedOutput(); err != nil {
		t.Fatalf("build the example: %v\n%s", err, out)
	}

	programs := strings.NewReplacer("bin/outbox-cdc", "outbox-cdc", "go run ./examples/billing", "exec "+billingPath)

	step := func(title string) *runbook {
		section := o.runbook("tutorial", title)
		for i := range section.blocks {
			section.blocks[i].code = programs.Replace(section.blocks[i].code)
		}

		return section
	}

	step("2. Publish an event").rest(logins...)
	step("3. Repair an event that cannot be published").rest(logins...)

	consume := step("4. Consume events")
	consume.next(logins...)
	o.expectSubjects("outbox.order.OrderPlaced", "outbox.parcel.ParcelShipped", "outbox.parcel.ParcelDelivered", "outbox.order.OrderPlaced")

	consume.begin(logins...).WaitLine("handling events", testenv.Timeout)
	testenv.Eventually(t, testenv.Timeout, func() error {
		billing, err := o.openStream().Consumer(t.Context(), "billing")
		if err == nil && billing.CachedInfo().AckFloor.Stream < 4 {
			return errors.New("the consumer has not acknowledged the replayed event")
		}

		return err
	})

	consume.next(logins...)
	o.expectValue("450", "SELECT sum(cents)::text FROM invoices")
}

func TestProductionURLsVerifyBothCertificates(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	cluster := testenv.CopyPostgres(t, nil)
	p := newProductionServers(t, cluster)
	p.install()

	// Both servers use the same certificate files.
	validCA := filepath.Join(t.TempDir(), "ca.pem")
	write(t, validCA, installCertificate(t, cluster))
	testenv.Exec(t, cluster.URL("postgres"), "ALTER SYSTEM SET ssl = on")
	cluster.Reload(t)

	tlsConfig := readCodeBlocks(t, "guides/production", "3. Configure NATS")[2].code
	p.nats.Reload(p.natsConfig, strings.ReplaceAll(tlsConfig, "/etc/nats", cluster.DataDir()))

	otherCA := filepath.Join(t.TempDir(), "other.pem")
	otherCertificate, _ := testenv.Certificate(t)
	write(t, otherCA, otherCertificate)

	verifyWith := func(postgresCA, natsCA string) *testenv.Program {
		urls := p.runbook("guides/production", "4. Set the URLs")
		urls.blocks[0].code = strings.NewReplacer(
			"db1.example.com,db2.example.com", hostOf(t, p.databaseURL),
			"nats.example.com", hostOf(t, p.natsURL),
			"/etc/outbox-cdc/postgres-ca.pem", postgresCA,
			"/etc/outbox-cdc/nats-ca.pem", natsCA,
		).Replace(urls.blocks[0].code) + "outbox-cdc verify"

		return urls.begin()
	}

	verifyWith(validCA, validCA).WaitExit(exitOK, testenv.Timeout)
	expectError(t, verifyWith(otherCA, validCA), exitOperator, "certificate", "sslrootcert")
	expectError(t, verifyWith(validCA, otherCA), exitOperator, "certificate", "--nats-ca")
}

func hostOf(t *testing.T, serverURL string) string {
	t.Helper()

	parsed, err := url.Parse(serverURL)
	if err != nil {
		t.Fatal(err)
	}

	return parsed.Host
}

func TestCheckWarnsWhenOthersDeleteRows(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	o.deliverAndStop("deleted", 3)
	o.exec("DELETE FROM outbox")

	expectWarning(t, o.findings("check"), "table-rows-deleted", "")
}

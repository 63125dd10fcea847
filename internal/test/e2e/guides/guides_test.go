package guides

import (
	"errors"
	"net/url"
	"path/filepath"
	"strings"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// The tests of dev and of drill cover the first and the last step.
func TestTutorialEndsWithOneInvoice(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewProductionOutbox(t)
	o.StartStreaming()

	// Like dev, the tutorial connects as an administrator.
	logins := []string{"DATABASE_URL=" + o.DatabaseURL, "NATS_URL=" + o.NATSURL}

	// Unlike go run, the program itself stops on a signal.
	billingPath := filepath.Join(t.TempDir(), "billing")
	if out, err := testenv.Go("build", "-o", billingPath, "../../../../examples/billing").CombinedOutput(); err != nil {
		t.Fatalf("build the example: %v\n%s", err, out)
	}

	programs := strings.NewReplacer("bin/outbox-cdc", "outbox-cdc", "go run ./examples/billing", "exec "+billingPath)

	step := func(title string) *e2e.Runbook {
		section := o.Runbook("tutorial", title)
		for i := range section.Blocks {
			section.Blocks[i].Code = programs.Replace(section.Blocks[i].Code)
		}

		return section
	}

	step("2. Publish an event").Rest(logins...)
	step("3. Repair an event that cannot be published").Rest(logins...)

	consume := step("4. Consume events")
	consume.Next(logins...)
	o.ExpectSubjects("outbox.order.OrderPlaced", "outbox.parcel.ParcelShipped", "outbox.parcel.ParcelDelivered", "outbox.order.OrderPlaced")

	consume.Begin(logins...).WaitLine("handling events", testenv.Timeout)
	testenv.Eventually(t, testenv.Timeout, func() error {
		billing, err := o.OpenStream().Consumer(t.Context(), "billing")
		if err == nil && billing.CachedInfo().AckFloor.Stream < 4 {
			return errors.New("the consumer has not acknowledged the replayed event")
		}

		return err
	})

	consume.Next(logins...)
	o.ExpectValue("450", "SELECT sum(cents)::text FROM invoices")
}

func TestProductionURLsVerifyBothCertificates(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	cluster := testenv.CopyPostgres(t, nil)
	p := e2e.NewProductionServers(t, cluster)
	p.Install()

	// Both servers use the same certificate files.
	validCA := filepath.Join(t.TempDir(), "ca.pem")
	e2e.Write(t, validCA, e2e.InstallCertificate(t, cluster))
	testenv.Exec(t, cluster.URL("postgres"), "ALTER SYSTEM SET ssl = on")
	cluster.Reload(t)

	tlsConfig := e2e.ReadCodeBlocks(t, "guides/production", "3. Configure NATS")[2].Code
	p.NATS.Reload(p.NATSConfig, strings.ReplaceAll(tlsConfig, "/etc/nats", cluster.DataDir()))

	otherCA := filepath.Join(t.TempDir(), "other.pem")
	otherCertificate, _ := testenv.Certificate(t)
	e2e.Write(t, otherCA, otherCertificate)

	verifyWith := func(postgresCA, natsCA string) *testenv.Program {
		urls := p.Runbook("guides/production", "4. Set the URLs")
		urls.Blocks[0].Code = strings.NewReplacer(
			"db1.example.com,db2.example.com", hostOf(t, p.DatabaseURL),
			"nats.example.com", hostOf(t, p.NATSURL),
			"/etc/outbox-cdc/postgres-ca.pem", postgresCA,
			"/etc/outbox-cdc/nats-ca.pem", natsCA,
		).Replace(urls.Blocks[0].Code) + "outbox-cdc verify"

		return urls.Begin()
	}

	verifyWith(validCA, validCA).WaitExit(e2e.ExitOK, testenv.Timeout)
	e2e.ExpectError(t, verifyWith(otherCA, validCA), e2e.ExitOperator, "certificate", "sslrootcert")
	e2e.ExpectError(t, verifyWith(validCA, otherCA), e2e.ExitOperator, "certificate", "--nats-ca")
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

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.DeliverAndStop("deleted", 3)
	o.Exec("DELETE FROM outbox")

	e2e.ExpectWarning(t, o.Findings("check"), "table-rows-deleted", "")
}

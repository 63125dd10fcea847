package delivery

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestCertificatesAreVerifiedOnEveryConnection(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	// Both servers use the same certificate files.
	cluster := testenv.CopyPostgres(t, nil)
	caFile := filepath.Join(t.TempDir(), "ca.pem")
	e2e.Write(t, caFile, e2e.InstallCertificate(t, cluster))

	server := testenv.NATS(t, fmt.Sprintf("allow_non_tls: true\ntls { cert_file: %q, key_file: %q }",
		filepath.Join(cluster.DataDir(), "server.crt"), filepath.Join(cluster.DataDir(), "server.key")))
	o := e2e.NewOutboxOn(t, cluster, server.URL())
	testenv.Exec(t, cluster.URL("postgres"), "ALTER SYSTEM SET ssl = on")
	cluster.Reload(t)

	otherCA, _ := testenv.Certificate(t)
	otherCAFile := filepath.Join(t.TempDir(), "other.pem")
	e2e.Write(t, otherCAFile, otherCA)

	type endpoint struct{ host, caFile string }
	valid := endpoint{host: "127.0.0.1", caFile: caFile}
	wrongHost := endpoint{host: "localhost", caFile: caFile}
	wrongCA := endpoint{host: "127.0.0.1", caFile: otherCAFile}

	configure := func(postgres, nats endpoint) {
		o.ForwarderDatabaseURL = strings.NewReplacer(
			"127.0.0.1", postgres.host,
			"sslmode=disable", "sslmode=verify-full&sslrootcert="+postgres.caFile,
		).Replace(o.DatabaseURL)
		o.ForwarderNATSURL = strings.Replace(o.NATSURL, "127.0.0.1", nats.host, 1)
		o.Flags = []string{"--nats-ca", nats.caFile}
	}

	// start opens a replication connection, and verify an ordinary one.
	for _, invalid := range []endpoint{wrongHost, wrongCA} {
		configure(invalid, valid)
		e2e.ExpectError(t, o.Start().Program, e2e.ExitOperator, "certificate", "sslrootcert")
		e2e.ExpectError(t, o.Run("verify"), e2e.ExitOperator, "certificate", "sslrootcert")

		configure(valid, invalid)
		e2e.ExpectError(t, o.Start().Program, e2e.ExitOperator, "certificate", "--nats-ca")
		e2e.ExpectError(t, o.Run("verify"), e2e.ExitOperator, "certificate", "--nats-ca")
	}

	configure(valid, valid)
	f := o.StartStreaming()
	o.Insert("before", 5)
	o.ExpectAll()

	// After a rotation, the forwarder cannot reconnect until its CA file is updated.
	newCA := e2e.InstallCertificate(t, cluster)
	cluster.Reload(t)
	server.Kill()
	server.Start()
	o.Exec("SELECT pg_terminate_backend(" + o.WalsenderPID() + ")")
	f.WaitNotReady()

	e2e.Write(t, caFile, newCA)
	o.Insert("after", 5)
	o.ExpectAll()
	f.WaitReady()
}

// These passwords contain the delimiters at which a URL parser might split them.
const (
	pgSecret    = "Quokka@Marzipan#Zeppelin%Xylophone"
	natsSecret  = "Wombat@Nougat#Airship%Glockenspiel"
	wrongSecret = "Numbat@Praline#Gyroplane%Vibraphone"
)

// expectNoSecret checks that text contains no part of any password.
func expectNoSecret(tb testing.TB, where, text string) {
	tb.Helper()

	isDelimiter := func(r rune) bool { return strings.ContainsRune("@#%", r) }

	for _, secret := range []string{pgSecret, natsSecret, wrongSecret} {
		for _, part := range strings.FieldsFunc(secret, isDelimiter) {
			if i := strings.Index(strings.ToLower(text), strings.ToLower(part)); i >= 0 {
				excerpt := text[max(0, i-80):min(len(text), i+80)]
				tb.Errorf("%s contains %q: ...%s", where, part, excerpt)
			}
		}
	}
}

func TestNoPartOfAPasswordIsEverShown(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	cluster := testenv.CopyPostgres(t, nil)
	server := testenv.NATS(t, e2e.NATSUsers(fmt.Sprintf("{user: fwd, password: %q}", natsSecret)))
	o := e2e.NewOutboxOn(t, cluster, testenv.WithUser(t, server.URL(), "admin", "admin"))
	o.Exec("CREATE ROLE fwd LOGIN SUPERUSER PASSWORD '" + pgSecret + "'")

	e2e.RequireLogin(t, cluster, "host all fwd all scram-sha-256")

	database := testenv.WithUser(t, o.DatabaseURL, "fwd", pgSecret)
	nats := testenv.WithUser(t, server.URL(), "fwd", natsSecret)
	o.ForwarderDatabaseURL = database
	o.ForwarderNATSURL = nats

	f := o.StartStreaming("--log-level", "debug")
	o.Insert("a", 3)
	o.ExpectAll()

	for _, path := range []string{"/", "/status", "/metrics", "/readyz"} {
		_, body := f.Get(path)
		expectNoSecret(t, path, body)
	}

	// SIGQUIT dumps the goroutine stacks, as a crash would.
	f.Signal(syscall.SIGQUIT)
	f.WaitExit(2, testenv.Timeout)
	expectNoSecret(t, "log", f.Stdout()+f.Stderr())

	host, port, _ := strings.Cut(testenv.AddressOf(t, database), ":")
	dbname := testenv.DatabaseName(t, database)
	keywords := fmt.Sprintf("host=%s port=%s user=fwd dbname=%s password='%s' ", host, port, dbname, pgSecret)

	failures := []struct {
		name, database, nats string
		code                 int
	}{
		{"wrong PostgreSQL password", testenv.WithUser(t, database, "fwd", wrongSecret), nats, 3},
		{"wrong NATS password", database, testenv.WithUser(t, nats, "fwd", wrongSecret), 3},
		{"PostgreSQL password not encoded", "postgres://fwd:" + pgSecret + "@127.0.0.1/x", nats, 2},
		{"NATS password not encoded", database, "nats://fwd:" + natsSecret + "@127.0.0.1", 2},
		{"bad PostgreSQL port", strings.Replace(database, ":"+port, ":54x2", 1), nats, 2},
		{"bad NATS port", database, strings.Replace(nats, testenv.AddressOf(t, nats), "127.0.0.1:42x2", 1), 2},
		{"bad sslmode in keywords", keywords + "sslmode=perhaps", nats, 2},
		{"bad keywords", keywords + "connect_timeout='", nats, 2},
		{"wrong database", strings.Replace(database, "/"+dbname, "/nowhere", 1), nats, 3},
	}

	for _, c := range failures {
		o.ForwarderDatabaseURL = c.database
		o.ForwarderNATSURL = c.nats

		p := o.Start("--log-level", "debug")
		if code := p.Wait(testenv.Timeout); code != c.code || !strings.Contains(p.Stderr(), "hint") {
			t.Errorf("%s: exit code %d, want %d and a hint: %s", c.name, code, c.code, p.Stderr())
		}
		expectNoSecret(t, c.name, p.Stdout()+p.Stderr())
	}
}

func TestCommandsRejectAConnectionPooler(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.ForwarderDatabaseURL = testenv.PgBouncer(t, o.DatabaseURL)

	for _, p := range []*testenv.Program{o.Start().Program, o.Run("check"), o.Run("recover")} {
		e2e.ExpectError(t, p, e2e.ExitOperator, "connection pooler", "connect to PostgreSQL directly")
	}
}

// requireCertificate lets the role outbox_cdc log in only with a client certificate, and returns the
// connection string for that.
func requireCertificate(o *e2e.Outbox, t *testing.T, cluster *testenv.Cluster) string {
	t.Helper()

	// The certificate is its own CA, and serves both ends.
	cert := e2e.InstallCertificate(t, cluster)
	key, err := os.ReadFile(filepath.Join(cluster.DataDir(), "server.key"))
	if err != nil {
		t.Fatal(err)
	}

	certFile := filepath.Join(t.TempDir(), "client.crt")
	keyFile := filepath.Join(t.TempDir(), "client.key")
	e2e.Write(t, certFile, cert)
	e2e.Write(t, keyFile, key)
	e2e.Write(t, filepath.Join(cluster.DataDir(), "pg_ident.conf"), []byte("certificates server outbox_cdc\n"))

	o.Exec("ALTER SYSTEM SET ssl = on", "ALTER SYSTEM SET ssl_ca_file = 'server.crt'")
	cluster.Reload(t)
	e2e.RequireLogin(t, cluster, "hostssl all outbox_cdc all cert map=certificates")

	url := testenv.WithUser(t, o.DatabaseURL, "outbox_cdc", "")

	return strings.Replace(url, "sslmode=disable", "sslmode=require&sslcert="+certFile+"&sslkey="+keyFile, 1)
}

// The role that setup --dry-run prints has every privilege that the forwarder needs.
func TestPrintedRoleSufficesWithAClientCertificate(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	cluster := testenv.CopyPostgres(t, nil)
	o := e2e.NewOutboxOn(t, cluster, testenv.SharedNATS(t))

	p := o.Run("setup", "--dry-run")
	p.WaitExit(0, testenv.Timeout)
	for line := range strings.Lines(p.Stdout()) {
		if strings.HasPrefix(line, "CREATE ROLE") || strings.HasPrefix(line, "GRANT") {
			o.Exec(line)
		}
	}
	o.ForwarderDatabaseURL = requireCertificate(o, t, cluster)

	// Each of these commands opens further connections to create the slot.
	for _, command := range []string{"setup", "recover"} {
		o.Run("slot", "drop", "--yes").WaitExit(0, testenv.Timeout)
		o.Run(command).WaitExit(0, testenv.Timeout)
	}

	first := o.InsertEvent("a", "1")
	if waiting := e2e.DocumentOf[map[string]any](o, e2e.ExitFailed, "status")["waiting_events"]; waiting != 1.0 {
		t.Errorf("got %v waiting events, want 1", waiting)
	}

	o.Run("slot", "drop", "--yes").WaitExit(0, testenv.Timeout)
	f := o.StartStreaming()

	poison := o.InsertEvent("a", "2", "elsewhere")
	o.ExpectDeadLetters(poison)
	o.ExpectStored(first)
	o.Succeed("dead-letter", "discard", poison, "--yes")

	o.Run("replay", "--event-id", first).WaitExit(0, testenv.Timeout)
	o.WaitStored(2)

	o.Run("verify").WaitExit(0, testenv.Timeout)
	o.Run("check").WaitExit(0, testenv.Timeout)
	f.WaitReady()
}

func TestRowLevelSecurityNeverHidesRowsSilently(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	role := testenv.UniqueName("forwarder")
	o.Exec(
		"CREATE ROLE "+role+" LOGIN REPLICATION PASSWORD 'x'",
		e2e.GrantAllSQL(role),
		"ALTER TABLE outbox ENABLE ROW LEVEL SECURITY",
	)
	t.Cleanup(func() {
		// The test's context is already canceled during cleanup.
		for _, sql := range []string{"DROP OWNED BY " + role, "DROP ROLE " + role} {
			if _, err := testenv.TryQuery(context.Background(), o.DatabaseURL, sql); err != nil {
				t.Error(err)
			}
		}
	})

	o.Insert("a", 1)
	o.ForwarderDatabaseURL = testenv.WithUser(t, o.DatabaseURL, role, "x")

	for _, args := range [][]string{{"replay", "--since", "1h"}, {"verify"}, {"recover"}} {
		p := o.Run(args...)
		p.WaitExit(3, testenv.Timeout)
		if !strings.Contains(p.Stderr(), "row-level security") {
			t.Errorf("%v does not report the cause: %s", args, p.Stderr())
		}
	}
}

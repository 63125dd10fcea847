package e2e

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// installCertificate writes a new self-signed certificate and its key to the cluster's data
// directory, and returns the certificate.
func installCertificate(t *testing.T, cluster *testenv.Cluster) []byte {
	t.Helper()

	dataDir, err := os.Stat(cluster.DataDir())
	if err != nil {
		t.Fatal(err)
	}

	cert, key := testenv.Certificate(t)
	for name, content := range map[string][]byte{"server.crt": cert, "server.key": key} {
		path := filepath.Join(cluster.DataDir(), name)
		write(t, path, content)

		// PostgreSQL runs as another user when the tests run as root.
		if owner, ok := dataDir.Sys().(*syscall.Stat_t); ok {
			if err := os.Chown(path, int(owner.Uid), int(owner.Gid)); err != nil {
				t.Fatal(err)
			}
		}
	}

	return cert
}

func TestCertificatesAreVerifiedOnEveryConnection(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	// Both servers use the same certificate files.
	cluster := testenv.CopyPostgres(t, nil)
	caFile := filepath.Join(t.TempDir(), "ca.pem")
	write(t, caFile, installCertificate(t, cluster))

	server := testenv.NATS(t, fmt.Sprintf("allow_non_tls: true\ntls { cert_file: %q, key_file: %q }",
		filepath.Join(cluster.DataDir(), "server.crt"), filepath.Join(cluster.DataDir(), "server.key")))
	o := newOutboxOn(t, cluster, server.URL())
	testenv.Exec(t, cluster.URL("postgres"), "ALTER SYSTEM SET ssl = on")
	cluster.Reload(t)

	otherCA, _ := testenv.Certificate(t)
	otherCAFile := filepath.Join(t.TempDir(), "other.pem")
	write(t, otherCAFile, otherCA)

	type endpoint struct{ host, caFile string }
	valid := endpoint{host: "127.0.0.1", caFile: caFile}
	wrongHost := endpoint{host: "localhost", caFile: caFile}
	wrongCA := endpoint{host: "127.0.0.1", caFile: otherCAFile}

	configure := func(postgres, nats endpoint) {
		o.forwarderDatabaseURL = strings.NewReplacer(
			"127.0.0.1", postgres.host,
			"sslmode=disable", "sslmode=verify-full&sslrootcert="+postgres.caFile,
		).Replace(o.databaseURL)
		o.forwarderNATSURL = strings.Replace(o.natsURL, "127.0.0.1", nats.host, 1)
		o.flags = []string{"--nats-ca", nats.caFile}
	}

	// start opens a replication connection, and verify an ordinary one.
	for _, invalid := range []endpoint{wrongHost, wrongCA} {
		configure(invalid, valid)
		expectError(t, o.start().Program, exitOperator, "certificate", "sslrootcert")
		expectError(t, o.run("verify"), exitOperator, "certificate", "sslrootcert")

		configure(valid, invalid)
		expectError(t, o.start().Program, exitOperator, "certificate", "--nats-ca")
		expectError(t, o.run("verify"), exitOperator, "certificate", "--nats-ca")
	}

	configure(valid, valid)
	f := o.startStreaming()
	o.insert("before", 5)
	o.expectAll()

	// After a rotation, the forwarder cannot reconnect until its CA file is updated.
	newCA := installCertificate(t, cluster)
	cluster.Reload(t)
	server.Kill()
	server.Start()
	o.exec("SELECT pg_terminate_backend(" + o.walsenderPID() + ")")
	f.waitNotReady()

	write(t, caFile, newCA)
	o.insert("after", 5)
	o.expectAll()
	f.waitReady()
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
	server := testenv.NATS(t, natsUsers(fmt.Sprintf("{user: fwd, password: %q}", natsSecret)))
	o := newOutboxOn(t, cluster, testenv.WithUser(t, server.URL(), "admin", "admin"))
	o.exec("CREATE ROLE fwd LOGIN SUPERUSER PASSWORD '" + pgSecret + "'")

	requireLogin(t, cluster, "host all fwd all scram-sha-256")

	database := testenv.WithUser(t, o.databaseURL, "fwd", pgSecret)
	nats := testenv.WithUser(t, server.URL(), "fwd", natsSecret)
	o.forwarderDatabaseURL = database
	o.forwarderNATSURL = nats

	f := o.startStreaming("--log-level", "debug")
	o.insert("a", 3)
	o.expectAll()

	for _, path := range []string{"/", "/status", "/metrics", "/readyz"} {
		_, body := f.get(path)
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
		o.forwarderDatabaseURL = c.database
		o.forwarderNATSURL = c.nats

		p := o.start("--log-level", "debug")
		if code := p.Wait(testenv.Timeout); code != c.code || !strings.Contains(p.Stderr(), "hint") {
			t.Errorf("%s: exit code %d, want %d and a hint: %s", c.name, code, c.code, p.Stderr())
		}
		expectNoSecret(t, c.name, p.Stdout()+p.Stderr())
	}
}

func TestCommandsRejectAConnectionPooler(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	o.forwarderDatabaseURL = testenv.PgBouncer(t, o.databaseURL)

	for _, p := range []*testenv.Program{o.start().Program, o.run("check"), o.run("recover")} {
		expectError(t, p, exitOperator, "connection pooler", "connect to PostgreSQL directly")
	}
}

// requireCertificate lets the role outbox_cdc log in only with a client certificate, and returns the
// connection string for that.
func (o *outbox) requireCertificate(t *testing.T, cluster *testenv.Cluster) string {
	t.Helper()

	// The certificate is its own CA, and serves both ends.
	cert := installCertificate(t, cluster)
	key, err := os.ReadFile(filepath.Join(cluster.DataDir(), "server.key"))
	if err != nil {
		t.Fatal(err)
	}

	certFile := filepath.Join(t.TempDir(), "client.crt")
	keyFile := filepath.Join(t.TempDir(), "client.key")
	write(t, certFile, cert)
	write(t, keyFile, key)
	write(t, filepath.Join(cluster.DataDir(), "pg_ident.conf"), []byte("certificates server outbox_cdc\n"))

	o.exec("ALTER SYSTEM SET ssl = on", "ALTER SYSTEM SET ssl_ca_file = 'server.crt'")
	cluster.Reload(t)
	requireLogin(t, cluster, "hostssl all outbox_cdc all cert map=certificates")

	url := testenv.WithUser(t, o.databaseURL, "outbox_cdc", "")

	return strings.Replace(url, "sslmode=disable", "sslmode=require&sslcert="+certFile+"&sslkey="+keyFile, 1)
}

// The role that setup --dry-run prints has every privilege that the forwarder needs.
func TestPrintedRoleSufficesWithAClientCertificate(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	cluster := testenv.CopyPostgres(t, nil)
	o := newOutboxOn(t, cluster, testenv.SharedNATS(t))

	p := o.run("setup", "--dry-run")
	p.WaitExit(0, testenv.Timeout)
	for line := range strings.Lines(p.Stdout()) {
		if strings.HasPrefix(line, "CREATE ROLE") || strings.HasPrefix(line, "GRANT") {
			o.exec(line)
		}
	}
	o.forwarderDatabaseURL = o.requireCertificate(t, cluster)

	// Each of these commands opens further connections to create the slot.
	for _, command := range []string{"setup", "recover"} {
		o.run("slot", "drop", "--yes").WaitExit(0, testenv.Timeout)
		o.run(command).WaitExit(0, testenv.Timeout)
	}

	first := o.insertEvent("a", "1")
	if waiting := documentOf[map[string]any](o, exitFailed, "status")["waiting_events"]; waiting != 1.0 {
		t.Errorf("got %v waiting events, want 1", waiting)
	}

	o.run("slot", "drop", "--yes").WaitExit(0, testenv.Timeout)
	f := o.startStreaming()

	poison := o.insertEvent("a", "2", "elsewhere")
	o.expectDeadLetters(poison)
	o.expectStored(first)
	o.succeed("dead-letter", "discard", poison, "--yes")

	o.run("replay", "--event-id", first).WaitExit(0, testenv.Timeout)
	o.waitStored(2)

	o.run("verify").WaitExit(0, testenv.Timeout)
	o.run("check").WaitExit(0, testenv.Timeout)
	f.waitReady()
}

func TestRowLevelSecurityNeverHidesRowsSilently(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	role := testenv.UniqueName("forwarder")
	o.exec(
		"CREATE ROLE "+role+" LOGIN REPLICATION PASSWORD 'x'",
		grantAllSQL(role),
		"ALTER TABLE outbox ENABLE ROW LEVEL SECURITY",
	)
	t.Cleanup(func() {
		// The test's context is already canceled during cleanup.
		for _, sql := range []string{"DROP OWNED BY " + role, "DROP ROLE " + role} {
			if _, err := testenv.TryQuery(context.Background(), o.databaseURL, sql); err != nil {
				t.Error(err)
			}
		}
	})

	o.insert("a", 1)
	o.forwarderDatabaseURL = testenv.WithUser(t, o.databaseURL, role, "x")

	for _, args := range [][]string{{"replay", "--since", "1h"}, {"verify"}, {"recover"}} {
		p := o.run(args...)
		p.WaitExit(3, testenv.Timeout)
		if !strings.Contains(p.Stderr(), "row-level security") {
			t.Errorf("%v does not report the cause: %s", args, p.Stderr())
		}
	}
}

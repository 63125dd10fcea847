package e2e

import (
	"fmt"
	"net"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/jackc/pgx/v5/pgproto3"

	"github.com/outbox-cdc/outbox-cdc/internal/devstack"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func write(tb testing.TB, file string, content []byte) {
	tb.Helper()
	if err := os.WriteFile(file, content, 0o600); err != nil {
		tb.Fatal(err)
	}
}

func TestCertificatesAreVerifiedAtEachConnect(t *testing.T) {
	t.Parallel()
	cluster, folder := testenv.NewPostgres(t, devstack.PostgresOptions{}), t.TempDir()
	file := func(name string) string { return filepath.Join(folder, name) }
	certify := func() (ca []byte) { // both servers read it when they are told to
		t.Helper()
		info, err := os.Stat(cluster.DataDir())
		if err != nil {
			t.Fatal(err)
		}
		cert, key := testenv.Certificate(t)
		for name, content := range map[string][]byte{"crt": cert, "key": key} {
			ofPostgres := filepath.Join(cluster.DataDir(), "server."+name)
			write(t, file("nats."+name), content)
			write(t, ofPostgres, content)
			if owner, ok := info.Sys().(*syscall.Stat_t); ok {
				if err := os.Chown(ofPostgres, int(owner.Uid), int(owner.Gid)); err != nil {
					t.Fatal(err)
				}
			}
		}
		return cert
	}
	write(t, file("ca.pem"), certify())
	server := testenv.NATS(t, fmt.Sprintf("allow_non_tls: true\ntls { cert_file: %q, key_file: %q }", file("nats.crt"), file("nats.key")))
	o := newOutboxOn(t, cluster, server.URL())
	testenv.Exec(t, cluster.URL("postgres"), "ALTER SYSTEM SET ssl = on")
	cluster.Reload(t)
	other, _ := testenv.Certificate(t)
	write(t, file("other.pem"), other)
	connect := func(database, databaseCA, nats, natsCA string) {
		o.forwarderDatabaseURL = strings.Replace(strings.Replace(o.databaseURL, "127.0.0.1", database, 1), "sslmode=disable",
			"sslmode=verify-full&sslrootcert="+file(databaseCA), 1)
		o.forwarderNATSURL = strings.Replace(o.natsURL, "127.0.0.1", nats, 1)
		o.flags = []string{"--nats-ca", file(natsCA)}
	}
	const right, wrong = "127.0.0.1", "localhost" // for which the certificate is not
	for _, c := range []struct{ database, databaseCA, nats, natsCA, hint string }{
		{wrong, "ca.pem", right, "ca.pem", "sslrootcert"}, {right, "other.pem", right, "ca.pem", "sslrootcert"},
		{right, "ca.pem", wrong, "ca.pem", "--nats-ca"}, {right, "ca.pem", right, "other.pem", "--nats-ca"},
	} {
		connect(c.database, c.databaseCA, c.nats, c.natsCA)
		expectRefusal(t, o.start().Program, 3, "certificate", c.hint)
		expectRefusal(t, o.run("verify"), 3, "certificate", c.hint) // over an ordinary connection
	}
	connect(right, "ca.pem", right, "ca.pem")
	f := o.startStreaming()
	o.insert("before", 5)
	o.expectAll()

	ca := certify()
	cluster.Reload(t)
	server.Kill()
	server.Start()
	o.exec("SELECT pg_terminate_backend(" + o.holder() + ")")
	f.waitRed()
	write(t, file("ca.pem"), ca)
	o.insert("after", 5)
	o.expectAll()
	f.waitReady()
}

// Passwords with all the characters at which a parser may cut them.
const (
	pgSecret    = "Quokka@Marzipan#Zeppelin%Xylophone"
	natsSecret  = "Wombat@Nougat#Airship%Glockenspiel"
	wrongSecret = "Numbat@Praline#Gyroplane%Vibraphone"
)

// expectNoSecret checks that a text holds no part of any password.
func expectNoSecret(tb testing.TB, where, text string) {
	tb.Helper()
	for _, part := range strings.FieldsFunc(pgSecret+"@"+natsSecret+"@"+wrongSecret,
		func(r rune) bool { return strings.ContainsRune("@#%", r) }) {
		if i := strings.Index(strings.ToLower(text), strings.ToLower(part)); i >= 0 {
			tb.Errorf("%s holds %q: ...%s", where, part, text[max(0, i-80):min(len(text), i+80)])
		}
	}
}

func TestNoPartOfAPasswordIsEverShown(t *testing.T) {
	t.Parallel()
	cluster := testenv.NewPostgres(t, devstack.PostgresOptions{})
	server := testenv.NATS(t, natsUsers(fmt.Sprintf("{user: fwd, password: %q}", natsSecret)))
	o := newOutboxOn(t, cluster, testenv.WithUser(t, server.URL(), "admin", "admin"))
	o.exec("CREATE ROLE fwd LOGIN SUPERUSER PASSWORD '" + pgSecret + "'")
	hba := filepath.Join(cluster.DataDir(), "pg_hba.conf")
	rules, err := os.ReadFile(hba)
	if err != nil {
		t.Fatal(err)
	}
	write(t, hba, append([]byte("host all fwd all scram-sha-256\n"), rules...))
	cluster.Reload(t)
	database, nats := testenv.WithUser(t, o.databaseURL, "fwd", pgSecret), testenv.WithUser(t, server.URL(), "fwd", natsSecret)
	address := strings.Split(testenv.AddressOf(t, database), ":")
	keywords := fmt.Sprintf("host=%s port=%s user=fwd dbname=%s password='%s' ", address[0], address[1], testenv.DatabaseName(t, database),
		pgSecret)

	o.forwarderDatabaseURL, o.forwarderNATSURL = database, nats
	f := o.startStreaming("--log-level", "debug")
	o.insert("a", 3)
	o.expectAll()
	for _, path := range []string{"/", "/status", "/metrics", "/readyz"} {
		_, body := f.get(path)
		expectNoSecret(t, path, body)
	}
	f.Signal(syscall.SIGQUIT) // as a panic does, it prints all goroutines
	f.WaitExit(2, testenv.Deadline)
	expectNoSecret(t, "log", f.Stdout()+f.Stderr())

	for _, c := range []struct {
		name, database, nats string
		code                 int
	}{
		{"wrong PostgreSQL password", testenv.WithUser(t, database, "fwd", wrongSecret), nats, 3},
		{"wrong NATS password", database, testenv.WithUser(t, nats, "fwd", wrongSecret), 3},
		{"PostgreSQL password not encoded", "postgres://fwd:" + pgSecret + "@127.0.0.1/x", nats, 2},
		{"NATS password not encoded", database, "nats://fwd:" + natsSecret + "@127.0.0.1", 2},
		{"bad PostgreSQL port", strings.Replace(database, ":"+address[1], ":54x2", 1), nats, 2},
		{"bad NATS port", database, strings.Replace(nats, testenv.AddressOf(t, nats), "127.0.0.1:42x2", 1), 2},
		{"bad sslmode in keywords", keywords + "sslmode=perhaps", nats, 2},
		{"bad keywords", keywords + "connect_timeout='", nats, 2},
		{"wrong database", strings.Replace(database, "/"+testenv.DatabaseName(t, database), "/nowhere", 1), nats, 3},
	} {
		o.forwarderDatabaseURL, o.forwarderNATSURL = c.database, c.nats
		p := o.start("--log-level", "debug")
		if code := p.Wait(testenv.Deadline); code != c.code || !strings.Contains(p.Stderr(), "hint") {
			t.Errorf("%s: exit code %d, want %d and a hint: %s", c.name, code, c.code, p.Stderr())
		}
		expectNoSecret(t, c.name, p.Stdout()+p.Stderr())
	}
}

// PgBouncer before 1.23 refuses the startup parameter by which a replication connection begins.
func TestPoolerWithoutReplicationIsRefused(t *testing.T) {
	t.Parallel()
	o := newOutbox(t, testenv.SharedNATS(t))
	listener, err := (&net.ListenConfig{}).Listen(t.Context(), "tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = listener.Close() })
	go func() {
		for {
			client, err := listener.Accept()
			if err != nil {
				return
			}
			backend := pgproto3.NewBackend(client, client)
			if _, err = backend.ReceiveStartupMessage(); err == nil {
				backend.Send(&pgproto3.ErrorResponse{Severity: "FATAL", Code: "08P01", Message: "unsupported startup parameter: replication"})
				_ = backend.Flush() // the client reads it or does not
			}
			_ = client.Close()
		}
	}()
	o.forwarderDatabaseURL = testenv.WithAddress(t, o.databaseURL, listener.Addr().String())
	expectRefusal(t, o.start().Program, 3, "08P01", ".")
}

// The role that setup --dry-run prints may do all that the forwarder needs.
func TestPrintedRoleIsEnough(t *testing.T) {
	t.Parallel()
	o := newOutboxOn(t, testenv.NewPostgres(t, devstack.PostgresOptions{}), testenv.SharedNATS(t))
	p := o.run("setup", "--dry-run")
	p.WaitExit(0, testenv.Deadline)
	for line := range strings.Lines(p.Stdout()) {
		if strings.HasPrefix(line, "CREATE ROLE") || strings.HasPrefix(line, "GRANT") {
			o.exec(line)
		}
	}
	o.exec("ALTER ROLE outbox_cdc PASSWORD 'pw'")
	o.forwarderDatabaseURL = testenv.WithUser(t, o.databaseURL, "outbox_cdc", "pw")
	f := o.startStreaming()
	first, bad := o.insertEvent("a", "1"), o.insertEvent("a", "2", "elsewhere")
	o.expectLetters(bad)
	o.expectStored(first)
	o.run("replay", "--event-id", first).WaitExit(0, testenv.Deadline)
	o.waitStored(2)
	o.run("verify").WaitExit(0, testenv.Deadline)
	f.waitReady()
}

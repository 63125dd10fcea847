package e2e

import (
	"regexp"
	"strings"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// This file sets up servers from the text of docs/guides/production.md, so that the recipes and runbooks are
// tested with its least-privilege roles.

// Production is an outbox on dedicated servers that have the documented roles and NATS users.
// Commands run as the forwarder. The test itself connects as an administrator.
type Production struct {
	*Outbox
	Postgres *testenv.Cluster
	NATS     *testenv.NATSServer

	// NATSConfig is the documented configuration of the NATS server.
	NATSConfig string
}

// AsOwnerSQL makes the tables that the test's session creates belong to the documented owner.
const AsOwnerSQL = "SET ROLE app_owner"

// NewProductionOutbox follows the procedure until the slot exists, but does not limit the size of events.
func NewProductionOutbox(t *testing.T) *Production {
	t.Helper()

	p := NewProductionServers(t, testenv.CopyPostgres(t, nil))
	p.Install()

	return p
}

// NewProductionServers follows the procedure up to an empty database, and a NATS server without streams.
func NewProductionServers(t *testing.T, postgres *testenv.Cluster) *Production {
	t.Helper()

	p := &Production{Outbox: &Outbox{TB: t, Table: "public.outbox"}, Postgres: postgres}
	AsDocumented(p.Outbox)

	storage, users := DocumentedNATSConfig(t)
	p.NATSConfig = strings.Replace(storage, "/var/lib/nats", t.TempDir(), 1) + users
	p.NATS = testenv.NATS(t, p.NATSConfig)
	p.NATSURL = DocumentedURL(t, "NATS_ADMIN_URL", p.NATS.URL())

	p.DatabaseURL = PrepareProductionPostgres(t, postgres)
	p.LogInAsForwarder()

	return p
}

// PrepareProductionPostgres creates the roles and the database, and returns its superuser URL. The
// documented roles need their passwords from then on.
func PrepareProductionPostgres(t *testing.T, server *testenv.Cluster) string {
	t.Helper()

	settings := ReadCodeBlocks(t, "guides/production", "1. Configure PostgreSQL")
	roles := ReadCodeBlocks(t, "guides/production", "2. Create the roles and the database")

	for _, block := range []CodeBlock{settings[0], roles[0]} {
		Command(t, "env", "DATABASE_URL="+server.URL("postgres"), "bash", "-ec", block.script())
	}

	// Only the test of the certificates has a server with TLS.
	RequireLogin(t, server, strings.Replace(roles[1].Code, "hostssl", "host", 1))

	return server.URL("app")
}

func DocumentedNATSConfig(tb testing.TB) (storage, users string) {
	tb.Helper()

	blocks := ReadCodeBlocks(tb, "guides/production", "3. Configure NATS")

	return blocks[0].Code, blocks[1].Code
}

// Install creates the outbox, grants the privileges, and creates the slot.
func (p *Production) Install() {
	p.TB.Helper()

	p.Runbook("guides/production", "5. Create the outbox").Rest()
	p.GrantAsDocumented()
	p.Succeed("slot", "create")
}

// GrantAsDocumented grants the privileges of the forwarder and the application, for this outbox's table.
func (o *Outbox) GrantAsDocumented() {
	o.TB.Helper()

	grants := o.Runbook("guides/production", "6. Grant the privileges")
	for i := range grants.Blocks {
		grants.Blocks[i].Code = strings.ReplaceAll(grants.Blocks[i].Code, "public.outbox ", o.Table+" ")
		grants.Blocks[i].Code = strings.ReplaceAll(grants.Blocks[i].Code, "--grant", "--slot "+o.Slot+" --grant")
	}

	grants.Rest()
}

// LogInAsForwarder makes subsequent commands use the forwarder's role and NATS user.
func (o *Outbox) LogInAsForwarder() {
	o.TB.Helper()

	o.ForwarderDatabaseURL = DocumentedURL(o.TB, "DATABASE_URL", o.DatabaseURL)
	o.ForwarderNATSURL = DocumentedURL(o.TB, "NATS_URL", o.NATSURL)
}

// ForwarderSubjects is the line of the NATS configuration that lets the forwarder publish events.
const ForwarderSubjects = `"outbox.>"`

// ReplaceForwarderSubjects reloads the NATS configuration with other lines in place of ForwarderSubjects.
func (p *Production) ReplaceForwarderSubjects(lines string) {
	p.TB.Helper()

	p.NATS.Reload(strings.Replace(p.NATSConfig, ForwarderSubjects, lines, 1))
}

// RenameStream gives the NATS users their permissions for another stream, whose subjects begin with its name.
func (p *Production) RenameStream(stream string) {
	p.TB.Helper()

	p.Stream = stream
	p.NATSConfig = strings.NewReplacer("OUTBOX", stream, "outbox.>", strings.ToLower(stream)+".>").Replace(p.NATSConfig)
	p.NATS.Reload(p.NATSConfig)
}

var (
	// exportedURL matches a variable's name, and its URL's scheme and credentials.
	exportedURL = regexp.MustCompile(`export (\w+)="(\w+)://([^@]+)@`)

	// urlCredentials also matches each of several NATS URLs, and a URL that has none.
	urlCredentials = regexp.MustCompile(`://([^@/,]*@)?`)
)

// documentedURLs returns the environment of a reader who has set all the URLs, for these two servers.
func documentedURLs(tb testing.TB, databaseURL, natsURL string) (env []string) {
	tb.Helper()

	exports := ReadCodeBlocks(tb, "guides/production", "4. Set the URLs")[0].Code

	for _, match := range exportedURL.FindAllStringSubmatch(exports, -1) {
		name, scheme, credentials := match[1], match[2], match[3]

		server := databaseURL
		if scheme == "tls" {
			server = natsURL
		}

		env = append(env, name+"="+urlCredentials.ReplaceAllString(server, "://"+credentials+"@"))
	}

	return env
}

// DocumentedURL returns the value of one of those variables, for this server.
func DocumentedURL(tb testing.TB, name, serverURL string) string {
	tb.Helper()

	for _, variable := range documentedURLs(tb, serverURL, serverURL) {
		if url, found := strings.CutPrefix(variable, name+"="); found {
			return url
		}
	}

	tb.Fatalf("docs/guides/production.md does not set %s", name)

	return ""
}

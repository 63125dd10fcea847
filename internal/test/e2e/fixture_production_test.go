package e2e

import (
	"regexp"
	"strings"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// This file sets up servers from the text of docs/guides/production.md, so that the recipes and runbooks are
// tested with its least-privilege roles.

// production is an outbox on dedicated servers that have the documented roles and NATS users.
// Commands run as the forwarder. The test itself connects as an administrator.
type production struct {
	*outbox
	postgres *testenv.Cluster
	nats     *testenv.NATSServer

	// natsConfig is the documented configuration of the NATS server.
	natsConfig string
}

// asOwnerSQL makes the tables that the test's session creates belong to the documented owner.
const asOwnerSQL = "SET ROLE app_owner"

// newProductionOutbox follows the procedure until the slot exists, but does not limit the size of events.
func newProductionOutbox(t *testing.T) *production {
	t.Helper()

	p := newProductionServers(t, testenv.CopyPostgres(t, nil))
	p.install()

	return p
}

// newProductionServers follows the procedure up to an empty database, and a NATS server without streams.
func newProductionServers(t *testing.T, postgres *testenv.Cluster) *production {
	t.Helper()

	p := &production{outbox: &outbox{tb: t, table: "public.outbox"}, postgres: postgres}
	asDocumented(p.outbox)

	storage, users := documentedNATSConfig(t)
	p.natsConfig = strings.Replace(storage, "/var/lib/nats", t.TempDir(), 1) + users
	p.nats = testenv.NATS(t, p.natsConfig)
	p.natsURL = documentedURL(t, "NATS_ADMIN_URL", p.nats.URL())

	p.databaseURL = prepareProductionPostgres(t, postgres)
	p.logInAsForwarder()

	return p
}

// prepareProductionPostgres creates the roles and the database, and returns its superuser URL. The
// documented roles need their passwords from then on.
func prepareProductionPostgres(t *testing.T, server *testenv.Cluster) string {
	t.Helper()

	settings := readCodeBlocks(t, "guides/production", "1. Configure PostgreSQL")
	roles := readCodeBlocks(t, "guides/production", "2. Create the roles and the database")

	for _, block := range []codeBlock{settings[0], roles[0]} {
		command(t, "env", "DATABASE_URL="+server.URL("postgres"), "bash", "-ec", block.script())
	}

	// Only the test of the certificates has a server with TLS.
	requireLogin(t, server, strings.Replace(roles[1].code, "hostssl", "host", 1))

	return server.URL("app")
}

func documentedNATSConfig(tb testing.TB) (storage, users string) {
	tb.Helper()

	blocks := readCodeBlocks(tb, "guides/production", "3. Configure NATS")

	return blocks[0].code, blocks[1].code
}

// install creates the outbox, grants the privileges, and creates the slot.
func (p *production) install() {
	p.tb.Helper()

	p.runbook("guides/production", "5. Create the outbox").rest()
	p.grantAsDocumented()
	p.succeed("slot", "create")
}

// grantAsDocumented grants the privileges of the forwarder and the application, for this outbox's table.
func (o *outbox) grantAsDocumented() {
	o.tb.Helper()

	grants := o.runbook("guides/production", "6. Grant the privileges")
	for i := range grants.blocks {
		grants.blocks[i].code = strings.ReplaceAll(grants.blocks[i].code, "public.outbox ", o.table+" ")
		grants.blocks[i].code = strings.ReplaceAll(grants.blocks[i].code, "--grant", "--slot "+o.slot+" --grant")
	}

	grants.rest()
}

// logInAsForwarder makes subsequent commands use the forwarder's role and NATS user.
func (o *outbox) logInAsForwarder() {
	o.tb.Helper()

	o.forwarderDatabaseURL = documentedURL(o.tb, "DATABASE_URL", o.databaseURL)
	o.forwarderNATSURL = documentedURL(o.tb, "NATS_URL", o.natsURL)
}

// forwarderSubjects is the line of the NATS configuration that lets the forwarder publish events.
const forwarderSubjects = `"outbox.>"`

// replaceForwarderSubjects reloads the NATS configuration with other lines in place of forwarderSubjects.
func (p *production) replaceForwarderSubjects(lines string) {
	p.tb.Helper()

	p.nats.Reload(strings.Replace(p.natsConfig, forwarderSubjects, lines, 1))
}

// renameStream gives the NATS users their permissions for another stream, whose subjects begin with its name.
func (p *production) renameStream(stream string) {
	p.tb.Helper()

	p.stream = stream
	p.natsConfig = strings.NewReplacer("OUTBOX", stream, "outbox.>", strings.ToLower(stream)+".>").Replace(p.natsConfig)
	p.nats.Reload(p.natsConfig)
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

	exports := readCodeBlocks(tb, "guides/production", "4. Set the URLs")[0].code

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

// documentedURL returns the value of one of those variables, for this server.
func documentedURL(tb testing.TB, name, serverURL string) string {
	tb.Helper()

	for _, variable := range documentedURLs(tb, serverURL, serverURL) {
		if url, found := strings.CutPrefix(variable, name+"="); found {
			return url
		}
	}

	tb.Fatalf("docs/guides/production.md does not set %s", name)

	return ""
}

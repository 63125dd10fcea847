//go:build languages

package examples_test

import (
	"encoding/json"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// This file runs the recipes of docs/guides/produce-events.md with the real libraries. Each directory
// in testdata/producers is an application, whose comments name the code blocks to insert from the
// guide. Its install.sh installs the outbox and builds the application.

const (
	createOrdersSQL = `
		CREATE TABLE orders (id integer PRIMARY KEY, state text NOT NULL);
		INSERT INTO orders VALUES (42, 'placed')`

	// The application may not read the outbox table.
	createApplicationRoleSQL = `
		CREATE ROLE %[1]s LOGIN PASSWORD 'secret';
		GRANT SELECT, UPDATE ON orders TO %[1]s;
		GRANT USAGE ON SCHEMA %[2]s TO %[1]s;
		GRANT INSERT ON %[2]s.outbox TO %[1]s`

	// A deferred trigger rolls the transaction back after the recipe has appended its event.
	refuseCommitsSQL = `
		CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE 'commit refused'; END $$;
		CREATE CONSTRAINT TRIGGER refuse AFTER UPDATE ON orders
			INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION refuse()`

	allowCommitsSQL = `DROP TRIGGER refuse ON orders`

	// Rows have the same xmin if one transaction wrote them.
	stateCommittedWithEventSQL = `SELECT state FROM orders JOIN %s.outbox ON outbox.xmin = orders.xmin`
)

// installTimeout allows for downloading and compiling Go modules.
const installTimeout = 10 * testenv.Timeout

// `make test-examples LANGUAGES=producers` installs the libraries that these applications import.
func TestProducersPublishOnlyCommittedEvents(t *testing.T) {
	recipes := []struct{ name, schema, produce string }{
		{"pgx", "public", "./produce"},
		{"sql", "public", "./produce"},
		{"gorm", "public", "./produce"},
		{"prisma", "events", "node produce.js"},
		{"drizzle", "events", "node produce.js"},
		{"rails", "public", "/usr/bin/ruby produce.rb"},
		{"django", "public", "/usr/bin/python3 produce.py"},
	}

	for _, recipe := range recipes {
		t.Run(recipe.name, func(t *testing.T) {
			p := newProducer(t, recipe.name)
			testenv.Exec(t, p.ownerURL, createOrdersSQL)

			p.run("bash -eux install.sh").WaitExit(0, installTimeout)
			testenv.Exec(t, p.ownerURL, fmt.Sprintf(createApplicationRoleSQL, p.role, recipe.schema))
			p.run("outbox-cdc start --slot outbox --http off").WaitLine("streaming", testenv.Timeout)

			testenv.Exec(t, p.ownerURL, refuseCommitsSQL)
			refused := p.run(recipe.produce)
			refused.WaitLine("commit refused", testenv.Timeout)
			refused.WaitExit(1, testenv.Timeout)

			testenv.Exec(t, p.ownerURL, allowCommitsSQL)
			p.run(recipe.produce).WaitExit(0, testenv.Timeout)

			states := testenv.Query(t, p.ownerURL, fmt.Sprintf(stateCommittedWithEventSQL, recipe.schema))
			if want := []string{"paid"}; !slices.Equal(states, want) {
				t.Errorf("the event's transaction wrote the states %q, want %q", states, want)
			}

			p.run("outbox-cdc wait").WaitExit(0, testenv.Timeout)
			p.expectOneOrderPaid()
		})
	}
}

// producer is a temporary copy of an application, with an empty database and its own NATS server.
type producer struct {
	t        *testing.T
	dir      string
	role     string
	ownerURL string
	natsURL  string
}

func newProducer(t *testing.T, name string) producer {
	t.Helper()

	p := producer{
		t:        t,
		dir:      t.TempDir(),
		role:     testenv.UniqueName("app"),
		ownerURL: testenv.Postgres(t).NewDatabase(t),
		natsURL:  testenv.NATS(t).URL(),
	}

	// All applications share the lists of libraries, and the installed npm packages.
	const copyScript = `
		producers=$ROOT/examples/testdata/producers
		cd "$DIR"
		cp -R "$producers/$NAME/." "$producers/go.mod" "$producers/package.json" .
		ln -s "$producers/node_modules" .
		go mod edit -replace "github.com/outbox-cdc/outbox-cdc/outbox=$ROOT/outbox"`

	testenv.RunCommand(t, testenv.Command{
		Path: "bash",
		Args: []string{"-euc", copyScript},
		Env:  []string{"ROOT=" + testenv.ModuleRoot(t), "DIR=" + p.dir, "NAME=" + name},
	}).WaitExit(0, testenv.Timeout)

	insertCodeBlocks(t, p.dir)

	return p
}

// run starts a command in the application's directory, with the variables that the guides use.
func (p producer) run(command string) *testenv.Program {
	p.t.Helper()

	env := []string{
		"PATH=" + filepath.Dir(testenv.Binary(p.t)) + ":" + os.Getenv("PATH"),
		"DATABASE_URL=" + p.ownerURL,
		"OWNER_URL=" + p.ownerURL,
		"APP_URL=" + testenv.WithUser(p.t, p.ownerURL, p.role, "secret"),
		"NATS_URL=" + p.natsURL,
		"NATS_ADMIN_URL=" + p.natsURL,
	}

	// The command replaces the shell, so that the test's cleanup terminates it.
	args := []string{"-c", `cd "$0" && exec ` + command, p.dir}

	return testenv.RunCommand(p.t, testenv.Command{Path: "bash", Args: args, Env: env})
}

func (p producer) expectOneOrderPaid() {
	p.t.Helper()

	messages := testenv.DumpStream(p.t, p.natsURL, "OUTBOX")
	if len(messages) != 1 {
		p.t.Fatalf("the stream has %d messages, want 1", len(messages))
	}

	var envelope struct {
		AggregateID string          `json:"aggregateId"`
		Payload     json.RawMessage `json:"payload"`
	}
	if err := json.Unmarshal(messages[0].Data, &envelope); err != nil {
		p.t.Fatal(err)
	}

	got := []string{messages[0].Subject, envelope.AggregateID, string(envelope.Payload)}
	want := []string{"outbox.order.OrderPaid", "42", `{"cents": 450}`}
	if !slices.Equal(got, want) {
		p.t.Errorf("the message has %q, want %q", got, want)
	}
}

var (
	insertComment = regexp.MustCompile(`(?://|#) Insert block (\d) of "(.+)"\.`)
	fencedCode    = regexp.MustCompile("(?s)```\\w+\n(.*?)```")
)

// insertCodeBlocks replaces the comments that match insertComment, in all files below dir.
func insertCodeBlocks(t *testing.T, dir string) {
	t.Helper()

	err := filepath.WalkDir(dir, func(path string, entry fs.DirEntry, err error) error {
		if err != nil || !entry.Type().IsRegular() {
			return err
		}

		content, err := os.ReadFile(path)
		if err != nil {
			return err
		}

		text := string(content)
		for _, match := range insertComment.FindAllStringSubmatch(text, -1) {
			comment, title := match[0], match[2]

			number, err := strconv.Atoi(match[1])
			if err != nil {
				return err
			}

			text = strings.Replace(text, comment, readCodeBlock(t, title, number), 1)
		}

		return os.WriteFile(path, []byte(text), 0o600)
	})
	if err != nil {
		t.Fatal(err)
	}
}

// readCodeBlock returns a code block from a section of the guide. The first has the number 1.
func readCodeBlock(t *testing.T, title string, number int) string {
	t.Helper()

	guide, err := os.ReadFile("../docs/guides/produce-events.md")
	if err != nil {
		t.Fatal(err)
	}

	_, section, _ := strings.Cut(string(guide), "## "+title+"\n")
	section, _, _ = strings.Cut(section, "\n##")

	blocks := fencedCode.FindAllStringSubmatch(section, -1)
	if len(blocks) < number {
		t.Fatalf("section %q has %d code blocks, want at least %d", title, len(blocks), number)
	}

	return blocks[number-1][1]
}

// Package setuptest provides an outbox in a database of its own to the tests of packages catalog,
// check, rules and setup.
package setuptest

import (
	"context"
	"strings"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/admin/setup"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// Outbox is an outbox whose slot, publication, stream and source share one unique name.
type Outbox struct {
	setup.Options
	URL string

	adminURL string
	t        *testing.T
}

// New returns an outbox on the shared server for which everything but the stream has been created.
func New(t *testing.T) Outbox {
	t.Helper()

	outbox := Empty(t, testenv.Postgres(t))
	outbox.MustSetup()

	return outbox
}

// Empty returns an outbox for which only the database has been created.
func Empty(t *testing.T, server *testenv.Cluster) Outbox {
	t.Helper()

	name := testenv.UniqueName("outbox")
	options := setup.Options{
		Outbox: definition.Outbox{
			Table:       decode.TableName{Schema: "public", Name: "outbox"},
			Publication: name,
			Slot:        name,
			Stream:      name,
			Subject:     "outbox.{aggregate_type}.{event_type}",
			Source:      name,
			StateSchema: definition.DefaultStateSchema,
			Format:      definition.DefaultFormat,
		},
		NoStream:    true,
		SlotTimeout: testenv.Timeout,
	}

	url := server.NewDatabase(t)

	return Outbox{Options: options, URL: url, adminURL: url, t: t}
}

// As returns the same outbox, accessed by another role.
func (o Outbox) As(role string) Outbox {
	o.URL = testenv.WithUser(o.t, o.URL, role, "")

	return o
}

// Expand replaces {name} with the unique name.
func (o Outbox) Expand(text string) string {
	return strings.ReplaceAll(text, "{name}", o.Slot)
}

// Exec expands and runs each statement under the default search_path, as psql would.
func (o Outbox) Exec(statements ...string) {
	o.t.Helper()

	for _, statement := range statements {
		testenv.Exec(o.t, o.URL, o.Expand(statement))
	}
}

// Context returns a context that expires after [testenv.Timeout].
func (o Outbox) Context() context.Context {
	return testenv.Context(o.t, testenv.Timeout)
}

// Connect opens a connection as the commands do. It is closed when the test ends.
func (o Outbox) Connect() *pg.Conn {
	o.t.Helper()

	conn, err := pg.Connect(o.Context(), pg.Config{URL: o.URL}, "test")
	if err != nil {
		o.t.Fatal(err)
	}
	o.t.Cleanup(func() { _ = conn.Close(context.Background()) })

	return conn
}

// Definition returns the settings of the test, in the phase that the outbox has reached.
func (o Outbox) Definition() definition.Outbox {
	o.t.Helper()

	const storedSQL = "SELECT slot FROM outbox_cdc.outbox_definition WHERE slot = $1"

	// The query fails before the first setup.
	if stored, _ := testenv.TryQuery(o.Context(), o.adminURL, storedSQL, o.Slot); len(stored) > 0 {
		o.Lifecycle = definition.Stored
	}

	return o.Outbox
}

// Plan returns what setup would do.
func (o Outbox) Plan() *setup.Planner {
	o.t.Helper()

	o.Outbox = o.Definition()

	plan, err := setup.NewPlanner(o.Context(), o.Connect(), nil, o.Options)
	if err != nil {
		o.t.Fatal(err)
	}

	return plan
}

// Setup applies a new plan.
func (o Outbox) Setup() error {
	o.t.Helper()

	return o.Plan().Apply(o.Context(), func(setup.Action) {})
}

// MustSetup is like Setup, but fails the test on an error.
func (o Outbox) MustSetup() {
	o.t.Helper()

	if err := o.Setup(); err != nil {
		o.t.Fatal(err)
	}
}

// Preflight returns the findings that a forwarder would see.
func (o Outbox) Preflight() rules.Findings {
	o.t.Helper()

	findings, err := rules.Run(o.Context(), o.Connect(), o.Definition())
	if err != nil {
		o.t.Fatal(err)
	}

	return findings
}

// HijackSQL defines lookalikes of built-in functions and operators, as any role with CREATE on
// schema public could. PostgreSQL prefers an exact match of the argument types even if pg_catalog
// comes first in the search_path. Each lookalike raises an error where an attacker's would escalate.
const HijackSQL = `
	CREATE FUNCTION public.equals(oid, regclass) RETURNS boolean
		LANGUAGE plpgsql AS $$ BEGIN RAISE 'hijacked'; END $$;
	CREATE OPERATOR public.= (LEFTARG = oid, RIGHTARG = regclass, FUNCTION = public.equals);

	CREATE FUNCTION public.quote_ident(name) RETURNS text
		LANGUAGE plpgsql AS $$ BEGIN RAISE 'hijacked'; END $$;
	CREATE FUNCTION public.current_schemas(boolean) RETURNS name[]
		LANGUAGE plpgsql AS $$ BEGIN RAISE 'hijacked'; END $$;
	CREATE FUNCTION public.pg_create_logical_replication_slot(text, text) RETURNS text
		LANGUAGE plpgsql AS $$ BEGIN RAISE 'hijacked'; END $$`

package catalog_test

import (
	"os"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/test/setuptest"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestMain(m *testing.M) { os.Exit(testenv.Main(m)) }

func expectSchema(t *testing.T, o setuptest.Outbox, table, schema string) {
	t.Helper()

	got, err := catalog.ResolveTable(o.Context(), o.Connect(), decode.TableName{Name: table})
	if err != nil {
		t.Fatal(err)
	}

	if want := (decode.TableName{Schema: schema, Name: table}); got != want {
		t.Errorf("resolved %s, want %s", got, want)
	}
}

func setSearchPath(t *testing.T, o setuptest.Outbox, path string) {
	t.Helper()

	o.Exec("ALTER DATABASE " + testenv.DatabaseName(t, o.URL) + " SET search_path = " + path)
}

func TestUnqualifiedTableResolvesAsInPsql(t *testing.T) {
	o := setuptest.Empty(t, testenv.Postgres(t))
	o.Exec(
		"CREATE SCHEMA tenant",
		"CREATE TABLE tenant.outbox ()",
		"CREATE TABLE public.outbox ()",
		"CREATE TABLE public.other ()",
	)
	setSearchPath(t, o, "tenant, public")

	expectSchema(t, o, "outbox", "tenant")
	expectSchema(t, o, "other", "public")
	expectSchema(t, o, "new", "tenant")
}

func TestEmptySearchPathResolvesToPublic(t *testing.T) {
	o := setuptest.Empty(t, testenv.Postgres(t))
	setSearchPath(t, o, "nonexistent")

	expectSchema(t, o, "outbox", "public")
}

func TestResolvingRunsNoCodeFromTheSearchPath(t *testing.T) {
	o := setuptest.Empty(t, testenv.Postgres(t))
	o.Exec("CREATE TABLE outbox ()", setuptest.HijackSQL)

	for _, path := range []string{"public", "public, pg_catalog"} {
		setSearchPath(t, o, path)
		expectSchema(t, o, "outbox", "public")
	}
}

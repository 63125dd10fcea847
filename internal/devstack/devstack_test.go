package devstack_test

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/devstack"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestMain(m *testing.M) { os.Exit(testenv.Main(m)) }

func TestFolderKeepsRowsAndMessages(t *testing.T) {
	dir, temp := testenv.ReachableDir(t), t.TempDir()
	t.Setenv("TMPDIR", temp)
	for round := range 2 {
		postgres, err := devstack.StartPostgres(t.Context(), devstack.PostgresOptions{
			BinDir: os.Getenv(testenv.BinDirEnv), Dir: filepath.Join(dir, "postgres"), Settings: map[string]string{"work_mem": "5MB"},
		})
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = postgres.Close() })
		nats, err := devstack.StartNATS(t.Context(), filepath.Join(dir, "nats"))
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = nats.Close() })
		js := testenv.JetStream(t, nats.URL())
		if round == 0 {
			testenv.Exec(t, postgres.URL("postgres"), "CREATE TABLE kept ()")
			_, err = js.CreateStream(t.Context(), jetstream.StreamConfig{Name: "KEPT"})
		} else {
			testenv.Exec(t, postgres.URL("postgres"), "TABLE kept")
			_, err = js.Stream(t.Context(), "KEPT")
		}
		if err != nil {
			t.Error(err)
		}
		if got := testenv.Query(t, postgres.URL("postgres"), "SHOW work_mem"); got[0] != "5MB" {
			t.Errorf("work_mem is %s", got)
		}
		js.Conn().Close()
		if err := postgres.Close(); err != nil {
			t.Error(err)
		}
		if err := nats.Close(); err != nil {
			t.Error(err)
		}
	}
	temporary, err := devstack.StartNATS(t.Context(), "")
	if err != nil {
		t.Fatal(err)
	}
	if err := temporary.Close(); err != nil {
		t.Fatal(err)
	}
	if left, err := os.ReadDir(temp); err != nil || len(left) > 0 {
		t.Errorf("folders left: %v, %v", left, err)
	}
}

package inbox

import (
	"database/sql"
	"sync"
	"testing"
	"time"

	_ "github.com/jackc/pgx/v5/stdlib"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestConcurrentReplicasMigrateOnce(t *testing.T) {
	t.Parallel()

	f := newFixture(t)
	table := Table{Schema: "Billing Dept"}
	pool := f.pool("default_transaction_isolation=serializable")

	var replicas sync.WaitGroup
	for range 6 {
		replicas.Go(func() {
			if err := table.Migrate(t.Context(), pool); err != nil {
				t.Error(err)
			}
		})
	}
	replicas.Wait()
	f.expectQuery("1", `SELECT version FROM "Billing Dept".inbox_migration`)

	// A role that cannot create tables may call Migrate when there is nothing to do.
	role := testenv.UniqueName("billing")
	f.exec("CREATE ROLE "+role, "GRANT SELECT ON inbox_migration TO "+role)
	must(t, Migrate(t.Context(), f.pool("role="+role)))
}

func TestOnceSQLSharesTheInboxWithOnce(t *testing.T) {
	t.Parallel()

	f := newFixture(t)
	must(t, f.claimElsewhere(1).Commit(t.Context()))

	db, err := sql.Open("pgx", f.databaseURL)
	must(t, err)
	defer db.Close()

	tx, err := db.BeginTx(t.Context(), nil)
	must(t, err)

	for id, want := range map[string]bool{eventID(1): false, "shop:17": true} {
		if first, err := OnceSQL(t.Context(), tx, "billing", id); err != nil || first != want {
			t.Errorf("OnceSQL(%s) = %t, %v; want %t", id, first, err, want)
		}
	}

	must(t, tx.Commit())
	f.expectQuery("2", "SELECT count(*) FROM inbox")
}

func TestRunCreatesTheConsumerButNeverUpdatesIt(t *testing.T) {
	t.Parallel()

	f := newFixture(t)
	f.publishRange(1, 2)
	cfg := Config{Subjects: []string{f.stream + ".order.>"}}

	first := f.start(f.pool(), writeEffect, cfg)
	f.expectOnce(2)
	first.stop()

	f.sourceConfig.FilterSubject = cfg.Subjects[0]
	f.sourceConfig.AckWait = time.Hour
	source := f.ensureSource()

	f.publishRange(3, 4)
	f.start(f.pool(), writeEffect, cfg)
	f.expectOnce(4)

	info, err := source.Info(t.Context())
	must(t, err)
	if info.Config.AckWait != time.Hour {
		t.Errorf("the ack wait is %s, want the operator's 1h", info.Config.AckWait)
	}
}

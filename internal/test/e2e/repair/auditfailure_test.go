package repair

import (
	"context"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestStatusReportsAnAuditThatCannotRun(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	role := testenv.UniqueName("forwarder")
	o.Exec("CREATE ROLE "+role+" LOGIN REPLICATION PASSWORD 'x'",
		e2e.GrantAllSQL(role),
		"REVOKE SELECT ON outbox FROM "+role)
	t.Cleanup(func() {
		for _, sql := range []string{"DROP OWNED BY " + role, "DROP ROLE " + role} {
			if _, err := testenv.TryQuery(context.Background(), o.DatabaseURL, sql); err != nil {
				t.Error(err)
			}
		}
	})

	o.ForwarderDatabaseURL = testenv.WithUser(t, o.DatabaseURL, role, "x")
	o.StartStreaming()
	o.WaitVerdict("audit-failing", 3)

	o.Exec("GRANT SELECT ON outbox TO " + role)
	o.WaitVerdict("delivering", 0)
}

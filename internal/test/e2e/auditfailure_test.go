package e2e

import (
	"context"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestStatusReportsAnAuditThatCannotRun(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	role := testenv.UniqueName("forwarder")
	o.exec("CREATE ROLE "+role+" LOGIN REPLICATION PASSWORD 'x'",
		grantAllSQL(role),
		"REVOKE SELECT ON outbox FROM "+role)
	t.Cleanup(func() {
		for _, sql := range []string{"DROP OWNED BY " + role, "DROP ROLE " + role} {
			if _, err := testenv.TryQuery(context.Background(), o.databaseURL, sql); err != nil {
				t.Error(err)
			}
		}
	})

	o.forwarderDatabaseURL = testenv.WithUser(t, o.databaseURL, role, "x")
	o.startStreaming()
	o.waitVerdict("audit-failing", 3)

	o.exec("GRANT SELECT ON outbox TO " + role)
	o.waitVerdict("delivering", 0)
}

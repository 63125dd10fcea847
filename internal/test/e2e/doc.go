// Package e2e is the fixture of the tests that run the outbox-cdc binary against real servers. The
// tests are in the packages below it, one for each subject:
//
//	delivery    events reach the stream once and in order; has a test for each guarantee
//	failover    takeovers, promotions, synchronous replication, restores and upgrades
//	repair      lost slots, missed rows, replaced tables and damaged streams
//	commands    the commands, their verdicts and hints, the status page, logs and metrics
//	guides      the procedures, runbooks and recipes of the documentation
//	timing      tests with a time limit, which run alone
//	patroni     failovers of a Patroni cluster
//	operations  random operations
//	soak        a long run from producer to consumer
//
// A new test goes into the file for its topic, and looks like this:
//
//	func TestBacklogIsDeliveredAfterStart(t *testing.T) {
//		testenv.Slow(t)
//		t.Parallel()
//
//		o := e2e.NewOutbox(t, testenv.SharedNATS(t))
//		o.Insert("a", 5)
//		o.StartStreaming()
//		o.ExpectAll()
//	}
//
// The first line leaves the test out of make test. Most tests have it, but those that
// docs/design/testing.md lists for the standard setup must not.
//
// The tests of a package run in parallel, and share one PostgreSQL server and one nats-server. A test
// starts a dedicated server if it stops or reconfigures it, or holds a long-running transaction.
//
// # The fixture
//
// Start reading at [Outbox]. [Pair], [Synchronous], [NATSCluster], [System] and [Production] are
// outboxes on other arrangements of servers. A helper that only one package uses stays in that package.
//
// # Build tags
//
// The tests of Patroni and pg_upgrade have the build tag ha, and run with make test-ha. Those of the
// packages operations and soak have the build tag soak, and run with make soak-operations and
// make soak-chain. Those with the build tag matrix run with make test-matrix.
package e2e

// Package e2e tests the outbox-cdc binary against real servers. It contains only tests. A new test
// goes into the file for its subject, and looks like this:
//
//	func TestBacklogIsDeliveredAfterStart(t *testing.T) {
//		testenv.Slow(t)
//		t.Parallel()
//
//		o := newOutbox(t, testenv.SharedNATS(t))
//		o.insert("a", 5)
//		o.startStreaming()
//		o.expectAll()
//	}
//
// The first line leaves the test out of make test. All but the main tests of each
// guarantee have it.
//
// Tests run in parallel and share one PostgreSQL server and one nats-server. A test starts a
// dedicated server if it stops or reconfigures it, or holds a long-running transaction.
//
// # The fixture
//
// A helper that only one file uses stays in that file. The others are in fixture_SUBJECT_test.go:
//
//	outbox     the main fixture, its constructors and their options; start reading here
//	events     inserting events, and a continuous load
//	forwarder  a running forwarder: its log, HTTP endpoints and metrics
//	stream     reading messages, and expecting events in order
//	commands   running any command; recover, replay, accept and prune
//	status     verdicts, gaps, incidents and dead letters; wait, verify, show and check
//	postgres   running SQL; stopping and backing up a server
//	slot       the slot's position; dropping the slot, and making it miss rows
//	nats       the stream's configuration, other clients, and clusters
//	pair       a primary with a standby
//	patroni    a Patroni cluster
//	faults     crashes, freezes and broken connections
//	runbook    running the code blocks of the documentation
//	production servers with the least-privilege roles of docs/guides/production.md, which a runbook needs
//
// # Build tags
//
// The tests of Patroni and pg_upgrade have the build tag ha, and run with make test-ha. The
// soak tests have the build tag soak, and run with make soak-chain and make soak-operations.
// Those with the build tag matrix run with make test-matrix.
package e2e

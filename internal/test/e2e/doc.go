// Package e2e tests the outbox-cdc binary against real servers. It contains only tests; start
// reading at fixture_test.go.
//
// Tests run in parallel and share one PostgreSQL server and one nats-server. A test starts a
// dedicated server if it stops or reconfigures it, or holds a long-running transaction.
//
// The tests of Patroni and pg_upgrade have the build tag ha, and run with make test-ha. The
// soak tests have the build tag soak, and run with make soak-chain and make soak-operations.
package e2e

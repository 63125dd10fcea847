// Package e2e tests the built binary against real servers. Each test is named after what it claims. The
// package has no code of its own.
//
// Tests run in parallel and share a PostgreSQL and a nats-server. A test that stops or configures a server, or
// leaves a transaction open for long, starts its own.
package e2e

// Package devstack runs PostgreSQL and nats-server on 127.0.0.1, for development and tests.
//
// Closing a server stops it and removes its directory if that is temporary. On Linux, PostgreSQL
// also exits when this process is killed.
//
// PostgreSQL requires a random password, because a superuser can run programs as the server's
// operating system user. NATS accepts every local client.
package devstack

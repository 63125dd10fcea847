// Package replication streams a logical replication slot from PostgreSQL.
//
// [Connect] opens a connection, and [Conn.Start] turns it into a [Stream] of pgoutput messages.
// The stream confirms exactly the LSN that is passed to [Stream.SendStatus]. The package decodes no
// rows, never decides which LSN is safe to confirm, and never retries.
//
// An error from the server wraps a [*github.com/jackc/pgx/v5/pgconn.PgError], which has the
// SQLSTATE. Errors never repeat the connection string.
//
// Protocol: https://www.postgresql.org/docs/current/protocol-replication.html
//
// # Stability
//
// This package is not part of the stable API, and may change in any release. It is a stage of
// outbox-cdc's own forwarder, and is public for those who build a similar one and pin a version.
// To forward an outbox from a Go program, use package relay.
package replication

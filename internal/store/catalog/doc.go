// Package catalog reads what PostgreSQL knows about an outbox: the server, tables, privileges,
// schema version and publication. Package slot supplies the replication slot.
//
// Start with [Inspect] in installation.go. It combines server.go, table.go, publication.go and
// schema.go into one snapshot. Most other files answer one further question of a single command.
//
// It changes nothing, and leaves judging the result to package rules. Connections must come from
// package pg, whose search_path makes unqualified functions and operators safe to use.
package catalog

// Package catalog reads what PostgreSQL knows about an outbox: the server, tables, privileges,
// schema version and publication. Package slot supplies the replication slot.
//
// It changes nothing, and leaves judging the result to package rules. Connections must come from
// package pg, whose search_path makes unqualified functions and operators safe to use.
package catalog

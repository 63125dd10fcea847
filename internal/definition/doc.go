// Package definition says what an outbox is, and owns the table outbox_definition, which has one row per outbox.
//
// It parses the settings of a definition, applies their defaults, compares definitions, and writes the
// command lines that refer to one. Only read.go, select.go and write.go query PostgreSQL.
//
// Setup writes a definition, and every other command loads it, so that no two processes can disagree
// about what an outbox is. A definition holds identifiers and templates, never SQL. Only the owner of
// the state schema can change it; the forwarder's role merely reads it.
package definition

// Package definition owns the table outbox_definition, which has one row per outbox.
//
// Setup writes a definition, and every other command loads it, so that no two processes can disagree
// about what an outbox is. A definition holds identifiers and templates, never SQL. Only the owner of
// the state schema can change it; the forwarder's role merely reads it.
package definition

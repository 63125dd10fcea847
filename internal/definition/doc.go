// Package definition says what an outbox is, and owns the table outbox_definition, which has one row
// per outbox.
//
// Setup writes a definition, and every other command loads it, so that no two processes can disagree
// about what an outbox is. A definition holds identifiers and templates, never SQL. Only the owner of
// the state schema can change it; the forwarder's role merely reads it.
//
//   - outbox.go has the definition itself. Read it first.
//   - request.go turns flags into a new one, with defaults.go, or checks them against a stored one.
//   - table.go, mapping.go and time.go parse single settings.
//   - setting.go compares definitions, and command.go writes the command lines that refer to one.
//   - select.go finds the stored definition that a request names.
//   - read.go, others.go and write.go are the only files that query PostgreSQL.
package definition

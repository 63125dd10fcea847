// Package statedb runs statements on the state schema, which has the forwarder's own tables. It owns no
// table. It has what the packages that do own one need in common: transactions, the check that a writer is
// still the leader, and the encoding of events in columns.
//
// In every statement, {schema} stands for the state schema. By convention, $1 is the source, which is the
// name under which an outbox is recorded in those tables.
package statedb

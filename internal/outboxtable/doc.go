// Package outboxtable builds and runs SQL on an outbox table, whose columns are known only at run
// time. In every statement the table has the alias o.
//
// It also queues events, which is the only way to have one published again: a row is inserted into
// the replay table and deleted in the same transaction. The slot delivers the insert, and the
// leader publishes it in order like any other event.
package outboxtable

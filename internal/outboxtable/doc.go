// Package outboxtable builds and runs SQL on an outbox table, whose columns are known only at run
// time. In every statement the table has the alias o.
//
// Nothing here locks out writers, and [Table.Walk] and the lookups by event ID read a bounded number of
// rows per statement. They rely on the unique index on the event ID.
package outboxtable

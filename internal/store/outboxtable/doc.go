// Package outboxtable builds and runs SQL on an outbox table, whose columns are known only at run
// time. In every statement the table has the alias o.
//
// Nothing here locks out writers. The lookups by event ID rely on its unique index.
package outboxtable

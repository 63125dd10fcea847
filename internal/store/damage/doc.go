// Package damage answers one question: which problems with events can only an operator resolve?
//
// A [List] has one [Item] for each problem: a gap, the events of a former stream, or an incident. The list is computed
// from PostgreSQL and the stream, so it is available from any machine, even if no forwarder is running. The package
// writes nothing, and delivery does not depend on it.
package damage

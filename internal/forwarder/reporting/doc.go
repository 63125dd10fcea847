// Package reporting tells operators what a forwarder is doing. It maintains the [Status] from which the health
// checks and metrics are derived, writes the log lines about states and events, and stores the leader's state in
// PostgreSQL.
//
// The forwarder passes plain values to a [Reporter], and each session to a [Delivery]. Nothing in this package
// affects which events are published. The forwarder asks it only about earlier states: whether a failure ends the
// process ([Reporter.IsFatal]), and whether a failure is still unresolved ([Reporter.ShowsEarlierFailure] and
// [Reporter.SharesFailure]).
//
// A forwarder is ready while it is in [Streaming] or [Standby]. An outage lasts from a failure until the
// forwarder is ready again.
//
// The package starts no goroutines.
package reporting

// Package reporting tells operators what a forwarder is doing. It maintains the [Status] from which the health
// checks and metrics are derived, writes the log lines about states and events, and stores the leader's state in
// PostgreSQL.
//
// The forwarder passes plain values to a [Reporter], and each session to a [Delivery]. Nothing in this package
// affects which events are published, or when. The only decision that the forwarder takes from it is
// [Reporter.IsFatal], which depends on whether the process has ever been ready.
//
// A forwarder is ready while it is in [Streaming] or [Standby]. An outage lasts from a failure until the
// forwarder is ready again.
//
// The package starts no goroutines.
package reporting

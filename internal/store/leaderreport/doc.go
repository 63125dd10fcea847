// Package leaderreport answers one question: what has the leader of an outbox reported? The answer is available from
// any machine, even if no forwarder is running. Delivery does not depend on it.
//
//   - A [Report] is what the leader says about itself.
//   - A [Failover] is the last promotion of a standby server, and its effect on events.
//   - A [Summary] has both, and the ledger's count of the work that is waiting.
//
// The package writes only the columns leader and failover of outbox_source. Package status adds what the servers show
// at the moment, and reaches a verdict.
package leaderreport

// Package drill tests failure handling against the user's servers, without disrupting those servers
// or the user's outbox.
//
// A writer commits numbered events to a temporary outbox. Two forwarder processes deliver them,
// each through its own proxies, while the drill kills, freezes and disconnects them. A consumer
// checks that every event reaches the stream exactly once and in order.
//
// # Reading order
//
//	drill.go                 the course of a run
//	sandbox.go, cleanup.go   the temporary outbox
//	pair.go, node.go         the forwarder processes; failover.go has the failovers that they log
//	events.go                the writer and the consumer
//	faults.go, gap.go        the scenarios
//	checker.go, recorder.go  what has arrived; report.go has the result
package drill

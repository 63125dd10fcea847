// Package drill tests failure handling against the user's servers, without disrupting those servers
// or the user's outbox.
//
// A writer commits numbered events to a temporary outbox. Two forwarder processes deliver them,
// each through its own proxies, while the drill kills, freezes and disconnects them. A consumer
// checks that every event reaches the stream exactly once and in order.
package drill

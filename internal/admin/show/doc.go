// Package show answers "where is this event?". It combines the outbox table, the ledger, the dead
// letters, the slot and the stream, and changes none of them.
//
// [Find] takes three steps: it selects the events (search.go and orphans.go), looks where each one is
// (locate.go), and concludes the state of each (state.go and message.go). If PostgreSQL has no trace of an event,
// the stream is searched for it (pruned.go). The result is in event.go.
package show

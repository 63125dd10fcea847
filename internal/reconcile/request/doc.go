// Package request answers one question: how does an operator have the leader publish, or give up, particular events?
//
// [Replay] repeats the events of some rows, [Retry] attempts dead letters again, and [Discard] gives them up. None of them
// publishes anything, because only the leader can keep the order. Each stores a request in the queue of package
// republish, where the leader finds it.
package request

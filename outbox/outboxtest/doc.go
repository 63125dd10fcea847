// Package outboxtest helps to test code that appends events, without NATS or a forwarder.
//
//	err := placeOrder(ctx, tx, order)
//	event := outboxtest.RequireAppended(t, tx, outbox.Event{Type: "OrderPlaced", AggregateID: "42"})
//
// The role needs SELECT on the outbox table.
package outboxtest

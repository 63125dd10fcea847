// Package inboxtest helps to test inbox handlers against PostgreSQL, without NATS.
//
//	event := inboxtest.Event(t, "OrderPlaced", "42", order)
//	tx, err := inboxtest.Handle(t, pool, mux.Handle, event)
//	// Query tx to inspect what the handler wrote.
package inboxtest

// Package slot owns the replication slot of an outbox, except for streaming from it.
//
//   - slot.go reads the slot. [Info.Health] is the one judgment of whether it is usable, and
//     unreadable.go covers the faults that only decoding reveals. Both report an [Error].
//   - create.go has [Draft], the one way to create it, and [Drop].
//   - peek.go and backlog.go look at its events without consuming them.
//   - activity.go and sender.go say who reads it, and what its WAL sender is doing.
//
// A new slot does not deliver older rows. Package reconcile, the only user of Draft, accounts for
// them before the slot gets its name.
package slot

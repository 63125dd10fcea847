// Package slot owns the replication slot of an outbox, except for streaming from it.
//
// [Info.Health] is the one judgment of whether a slot is usable, and a [Draft] is the one way to
// create it. [Peek], [ReadBacklog] and [ReadRemnant] look at the events in a slot without consuming them.
//
// A new slot does not deliver older rows. Package reconcile, the only user of Draft, accounts for
// them before the slot gets its name.
package slot

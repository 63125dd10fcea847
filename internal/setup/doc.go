// Package setup creates what the forwarder needs: tables, publication, stream and replication slot.
// They are created in that order, because a slot cannot use a publication that is newer than itself.
// Before the slot, the first setup records its [Backfill]: which existing rows are published.
//
// A [Plan] creates what is missing and applies pending migrations. It is safe to repeat and to run
// concurrently. If an existing object is unsuitable, the plan reports it instead of changing it.
// Only [DropPublication] removes an object.
package setup

// Package repair tests how outbox-cdc finds and repairs damage, such as a lost slot, missed rows, a
// replaced table, or a stream that has lost messages.
package repair

// Package app is the core under both front ends, the command line and package relay. It loads the
// definition of an outbox, opens the connections, and hands them to the caller of [Run].
// Operations that take more than that are methods of [App].
//
// It knows nothing of flags or printing. Its errors are those of package fault, whose messages and
// hints are the same for every caller.
//
// Begin with app.go, load.go (which outbox is meant) and operation.go (the connections of one
// operation). The other files have the operations.
package app

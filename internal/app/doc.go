// Package app is the core that the command line and package relay share. It determines which outbox
// the caller means, opens the connections, and calls the packages that do the work.
//
// A one-off operation, such as verify or prune, gets its definition and connections from [Run].
// Operations that have several steps, or that both front ends offer, are methods of [App].
// [App.Start] runs a forwarder together with its monitoring and retention.
//
// The package neither parses flags nor prints. Its errors are those of package fault, whose messages
// and hints are the same for every caller.
package app

// Package delivery tests that events reach the stream once and in order: the guarantees in the standard
// setup, the message format, dead letters, faults, and connections to the servers.
package delivery

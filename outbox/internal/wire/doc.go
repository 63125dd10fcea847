// Package wire has the forwarder's rules for subjects and header names, so that package outbox can reject
// an event that could never be published.
package wire

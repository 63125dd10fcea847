// Package program lets the outbox-cdc program give package relay the settings that make sense only
// for a command line, without adding them to the public API. They travel in the context.
package program

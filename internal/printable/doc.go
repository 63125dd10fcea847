// Package printable escapes the control characters in output that contains values from the outbox table.
// Producers choose those values, and operators read the output on a terminal.
package printable

// Package config says what an outbox is. It parses the settings of a definition, applies their
// defaults, compares definitions, and writes the command lines that refer to one. It performs no I/O:
// package definition stores the result.
package config

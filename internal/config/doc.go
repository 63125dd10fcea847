// Package config defines the one type that identifies an outbox, and parses the notation in which
// users write table names and column mappings.
package config

// Package eventid represents lists of event IDs that may be too long to handle one by one: as a [Query]
// that PostgreSQL evaluates, or as a compact [Set] in memory.
package eventid

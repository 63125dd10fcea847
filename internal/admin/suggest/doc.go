// Package suggest derives a complete setup command for an existing table from the names and types of
// its columns and from a sample of its rows.
//
// A suggestion is only printed. Nothing else depends on these guesses, so they can improve without
// changing how an installation behaves.
//
// [Setup] in suggest.go lists the steps, which are in columns.go, subject.go, contents.go and
// backfill.go.
package suggest

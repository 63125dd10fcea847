// Package fault defines the program's error policy: whether a failure is worth retrying, how it is
// reported to the operator, and which exit code it causes.
//
// An error gets its [Code] and its hint where the operation is known, except that package rules adds
// the hints of the stores. [Classify] finds them, and decides of any other error only whether to retry it.
// Callers branch on the [Class] and the code.
// A message or hint is printed as it was written, and never parsed.
//
// The package neither logs nor retries, and imports no other package of this module.
package fault

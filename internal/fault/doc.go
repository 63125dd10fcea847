// Package fault defines the program's error policy: whether a failure is worth retrying, how it is
// reported to the operator, and which exit code it causes.
//
// [Classify] turns any error into an [Error]. Callers branch on its [Class] and [Code], never on
// its message or hint. The package itself neither logs nor retries.
package fault

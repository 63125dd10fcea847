// Package testenv gives tests real servers, the real binary, and a network between them that can fail.
//
// What it starts ends with the test or, if it is shared, with the package's tests. A missing server fails a test.
// Functions that take a testing.TB fail that test on an error. Call them from the test's own goroutine.
package testenv

// Package testenv provides tests with real servers, the outbox-cdc binary, and proxies that inject
// network faults.
//
// Everything it starts is stopped when the test ends or, if shared, after the package's last test.
// A missing server fails the test instead of skipping it. Functions that take a testing.TB report
// errors with Fatal, so call them from the test's goroutine unless they say otherwise.
package testenv

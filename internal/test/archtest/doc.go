// Package archtest checks rules that apply to the whole repository: allowed imports, the public API,
// terminology, the markers of slow tests, and the tests that the documentation cites.
// It contains only tests.
package archtest

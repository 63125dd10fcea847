// Package timing has the tests in which something must happen within a time limit. Other tests would
// compete with them for the processors, so the make targets run this package last, and alone.
package timing

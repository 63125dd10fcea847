// Package operations applies random operations to real servers, follows the hints, and checks what a
// consumer has received. The test has the build tag soak, and runs with make soak-operations.
package operations

// Package progress shows an operator that a long command is still working.
package progress

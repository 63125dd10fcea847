// Package archtest checks which package may import which. It has no code of its own.
package archtest

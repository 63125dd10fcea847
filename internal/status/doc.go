// Package status says how an outbox stands. The status command, the status page, /status, /readyz and the
// metrics all render one [Document], which is made in two steps:
//
//	Observer.Observe  reads PostgreSQL and NATS into a Snapshot        observe*.go
//	Diagnose          turns a Snapshot into a verdict, without I/O     evidence.go, diagnose.go, rules.go
//
// Neither needs a running forwarder. Inside one, a [Monitor] repeats them, adds the forwarder's own state, and
// passes each snapshot on to the forwarder, which does not poll the catalog itself.
package status

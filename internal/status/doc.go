// Package status says how an outbox stands. The status command, the status page, /status, /readyz and
// the metrics all render one [Document], which is made in two steps:
//
//	Observer.Observe  reads PostgreSQL and NATS into a Snapshot     snapshot.go, observe*.go
//	Diagnose          turns a Snapshot into a verdict, without I/O  diagnose.go, evidence*.go, verdicts.go
//
// Neither writes to a server, or needs a running forwarder. Inside one, package app passes each snapshot
// to a [Monitor], which adds the forwarder's own state; see leadership.go. The monitor also supplies the
// lists and plots of the status page: see activity.go and samples.go.
package status

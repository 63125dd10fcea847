// Package check implements the check command, which finds what would stop, delay or lose events. It
// changes neither server, and does not acquire the slot.
//
// A rule that another operation needs too, such as whether the publication has the table, is in
// package rules. This package applies those, and has the ones that only the check command reports:
// advice about future risks, and whatever takes an experiment or a look at past deliveries.
//
// # Reading order
//
//	all.go         [All], which connects to the servers and runs the stages
//	postgres.go    the stage for PostgreSQL; then table.go, privileges.go and server.go
//	failover.go    whether the slot would survive the promotion of a standby server
//	stream.go      the two stages for NATS
//	slot.go        the stage for the slot
//	delivery.go    the stages for past deliveries; then forwarders.go
package check

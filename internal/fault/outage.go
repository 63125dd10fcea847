package fault

// IsUnreachable reports whether the code means that a server does not respond, or is starting or stopping.
func (c Code) IsUnreachable() bool {
	return c == CodePostgresUnreachable || c == CodeNATSUnreachable
}

// IsStreamLost reports whether the code means that the stream has been deleted or recreated. That failure lasts
// until an operator runs the recover or accept command.
func (c Code) IsStreamLost() bool {
	return c == CodeStreamMissing || c == CodeStreamRecreated
}

// HintElection accompanies [CodeNATSUnreachable] if the connection works, but JetStream appears to have no leader.
const HintElection = "JetStream may be electing a leader; if this persists, start the servers of the NATS cluster that are down"

// IsElection reports whether JetStream appears to be electing a leader. It goes by the hint, because the
// status command rebuilds a forwarder's failure from text that the forwarder has stored in PostgreSQL.
func (e *Error) IsElection() bool {
	return e.Hint == HintElection
}

// AsOutage rewords the failure to reach a server that this process has used before. If NATS goes down
// after an hour, "check --nats-url" would mislead the operator, so the result points to the server's log
// instead. Other failures keep their hints, and e is not modified.
func (e *Error) AsOutage() *Error {
	if e.IsElection() {
		return e
	}

	outage := *e

	switch e.Code {
	case CodeNATSUnreachable:
		outage.Hint = "see the log of nats-server; this process reconnects automatically"
	case CodePostgresUnreachable:
		outage.Hint = "see the log of PostgreSQL; this process reconnects automatically"
	default:
	}

	return &outage
}

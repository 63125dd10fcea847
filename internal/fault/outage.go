package fault

// An outage is the failure of a server that is configured correctly, but does not respond.

// IsUnreachable reports whether the code means that a server does not respond, or is starting or stopping.
func (c Code) IsUnreachable() bool {
	return c == CodePostgresUnreachable || c == CodeNATSUnreachable
}

// HintElection accompanies [CodeNATSUnreachable] if the connection works, but JetStream appears to have no leader.
const HintElection = "JetStream may be electing a leader; if this persists, start the servers of the NATS cluster that are down"

// IsElection reports whether the failure has [HintElection], which a leader's stored report also preserves.
func (e *Error) IsElection() bool {
	return e.Hint == HintElection
}

// AsOutage returns the failure of a server that this process has used before. Its configuration is known to
// work, so a hint about that would send the operator the wrong way. Other failures are returned unchanged.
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

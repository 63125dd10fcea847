package sink

// Mode is a way of publishing several messages such that the server never stores one after another
// that is missing. Both kinds of batch are specified in NATS ADR-50.
type Mode string

const (
	// ModeFastBatch stores messages up to the first that fails. It requires nats-server 2.14.
	ModeFastBatch Mode = "fast-batch"

	// ModeAtomicBatch stores all messages or none. It requires nats-server 2.12.
	ModeAtomicBatch Mode = "atomic-batch"

	// ModeSingle waits for each acknowledgement before sending the next message.
	ModeSingle Mode = "single"
)

// Mode returns the fastest mode that the stream allows and that is safe. Shared means that the
// stream has other publishers, so that messages cannot carry an expected sequence.
func (s StreamStatus) Mode(shared bool) Mode {
	// A replicated stream may remember the IDs of messages that a former leader never stored. A fast
	// batch drops those, which only the expected sequence reveals. An atomic batch is rejected.
	fastIsSafe := !shared || s.Replicas <= 1

	switch {
	case s.AllowBatched && fastIsSafe:
		return ModeFastBatch
	case s.AllowAtomic:
		return ModeAtomicBatch
	default:
		return ModeSingle
	}
}

package inbox

import (
	"cmp"
	"time"

	"github.com/nats-io/nats.go"
)

// job is a message that this process has fetched from JetStream but neither acked nor nak'ed. It waits in
// the queue until a worker takes it and passes its event to the handler.
type job struct {
	event Event
	size  int // the bytes that the header, body and payload occupy

	// With Config.Ordered, JetStream delivers to one process at a time, and changes the Nats-Pin-Id header
	// whenever it chooses a process. firstPinID is that header of the message's first delivery, or "" if this
	// process has only seen a redelivery. It tells whether another process may have had the message.
	firstPinID string

	// These fields belong to the worker that took the job.
	result    result
	wasLocked bool // an attempt has found the event locked by another transaction

	// The remaining fields are maintained by the queue, under its mutex.
	msg        delivery  // the most recent delivery
	extendedAt time.Time // when the ack wait last restarted
	partition  *partition
	takenAt    time.Time // zero unless a worker has the job

	// evicted means that the buffer was full, so the event has no header, body or payload unless a
	// worker has reloaded them; see reload.go.
	evicted bool
}

// newJob decodes a message. origin describes the pull request, and is missing only the reply subject.
func newJob(msg *nats.Msg, origin delivery) *job {
	event := decode(msg.Subject, msg.Header, msg.Data)
	if meta, err := msg.Metadata(); err == nil {
		event.setDelivery(meta.Stream, meta.Sequence.Stream, meta.NumDelivered, meta.Timestamp)
	}

	// The payload of an envelope is a copy of part of the body.
	size := headerSize(event.Header) + len(event.body)
	if len(event.Payload) != len(event.body) {
		size += len(event.Payload)
	}

	origin.reply = msg.Reply

	return &job{event: event, size: size, msg: origin, extendedAt: origin.requestedAt}
}

func headerSize(header nats.Header) (size int) {
	for name, values := range header {
		for _, value := range values {
			size += len(name) + len(value)
		}
	}

	return size
}

// mayBeLocked reports whether a process that is frozen or cut off may have inserted the event's inbox
// row without committing it. Another insert would then block.
func (j *job) mayBeLocked() bool {
	return j.event.Delivery > 1 || j.wasLocked
}

func (j *job) dropContent() {
	j.event.Header = nil
	j.event.Payload = nil
	j.event.body = nil
}

func compareSequence(a, b *job) int {
	return cmp.Compare(a.event.StreamSequence, b.event.StreamSequence)
}

func eventIDs(jobs []*job) []string {
	ids := make([]string, len(jobs))
	for i, j := range jobs {
		ids[i] = j.event.ID
	}

	return ids
}

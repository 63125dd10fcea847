package reconcile

import (
	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/store/stream"
)

// Inversion is a message that was stored after that of a later event.
type Inversion struct {
	AggregateID string `json:"aggregate_id"`

	// Sequences are those of the later event and of this one.
	Sequences []uint64 `json:"sequences"`
}

// orderChecker finds messages that are out of commit order while the stream is read. The positions of one
// source must rise from message to message: in 104, 120, 112, the last is an inversion.
type orderChecker struct {
	// highest is the message with the highest position so far, by source.
	highest map[string]ledger.Mark

	// inversions are the first maxListed of count.
	inversions []Inversion
	count      int64
}

func newOrderChecker() *orderChecker {
	return &orderChecker{
		highest:    map[string]ledger.Mark{},
		inversions: []Inversion{}, // An empty list must not become null in JSON.
	}
}

func (o *orderChecker) observe(message *stream.MessageInfo) {
	position, err := decode.ParsePosition(message.Position)
	if err != nil {
		// The message comes from another publisher.
		return
	}

	highest := o.highest[message.Source]
	if position.Compare(highest.Position) > 0 {
		o.highest[message.Source] = ledger.Mark{Position: position, Sequence: message.Sequence}
		return
	}

	o.count++

	if len(o.inversions) < maxListed {
		o.inversions = append(o.inversions, Inversion{
			AggregateID: message.AggregateID,
			Sequences:   []uint64{highest.Sequence, message.Sequence},
		})
	}
}

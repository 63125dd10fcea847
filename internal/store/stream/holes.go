package stream

import (
	"context"
	"slices"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/sink"
)

// Holes returns the sequences after the oldest message that the stream's leader has no message for, in
// ascending order. A follower's copy may differ. [sink.StreamStatus.Holes] counts them at no cost.
func (r Reader) Holes(ctx context.Context) ([]uint64, error) {
	return retry(ctx, r.retrier, func() ([]uint64, error) { return r.requestHoles(ctx) })
}

func (r Reader) requestHoles(ctx context.Context) ([]uint64, error) {
	ctx, cancel := context.WithTimeout(ctx, sink.RequestTimeout)
	defer cancel()

	handle, err := r.client.JetStream().Stream(ctx, r.stream)
	if err != nil {
		return nil, r.client.WrapError("read stream "+r.stream, err)
	}

	info, err := handle.Info(ctx, jetstream.WithDeletedDetails(true))
	if err != nil {
		return nil, r.client.WrapError("read stream "+r.stream, err)
	}

	return holesOf(info.State), nil
}

func holesOf(state jetstream.StreamState) []uint64 {
	if state.Msgs == 0 {
		return nil
	}

	listed := slices.DeleteFunc(state.Deleted, func(sequence uint64) bool { return sequence < state.FirstSeq })
	slices.Sort(listed)
	listed = slices.Compact(listed)

	// The server lists the holes within and between its message blocks, but not those after the last block.
	holes := listed
	for sequence := state.FirstSeq + state.Msgs + uint64(len(listed)); sequence <= state.LastSeq; sequence++ {
		holes = append(holes, sequence)
	}

	return holes
}

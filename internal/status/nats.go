package status

import (
	"context"
	"strings"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/jsadmin"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// rateWindow is the period over which throughput is averaged.
const rateWindow = 5 * time.Second

// readNATS must run after readPostgres, which identifies the source and the leader.
func (r *Reader) readNATS(ctx context.Context, d *Document) error {
	ctx, cancel := context.WithTimeout(ctx, readTimeout)
	defer cancel()

	if err := r.connectNATS(ctx); err != nil {
		return err
	}

	// Without a definition, the name of the stream would be a guess.
	if d.Definition == nil {
		return nil
	}

	stream, err := r.client.StreamStatus(ctx, r.Stream)
	if err != nil {
		return err
	}

	d.findings.AddError(stream.Validate(r.Subject))

	d.Stream.Exists = &stream.Exists
	if !stream.Exists {
		return nil
	}

	d.Stream.Messages = &stream.Messages
	d.Stream.Bytes = &stream.Bytes
	d.Stream.LastSequence = &stream.LastSequence
	d.Stream.discardsAll = stream.Retention == "interest" && stream.Consumers == 0

	d.Stream.Mode = new(stream.Mode(false))
	if reported := sink.Mode(d.receipts.report.Mode); d.Leader != nil && reported != "" {
		d.Stream.Mode = &reported
	}

	d.LastEvent, err = r.client.LastEvent(ctx, r.Stream, d.server.SystemIdentifier+"/"+r.Source, r.Subject)
	if err != nil {
		return err
	}

	d.EventsPerSecond = r.measureRate(ctx, stream, d.LastEvent)

	return nil
}

// measureRate returns the messages stored per second during the last rateWindow, or nil if unknown.
func (r *Reader) measureRate(ctx context.Context, stream sink.StreamStatus, lastEvent *jsadmin.MessageInfo) *float64 {
	windowStart := stream.ServerTime.Add(-rateWindow)

	isSourceIdle := lastEvent != nil && lastEvent.StoredAt.Before(windowStart)
	if isSourceIdle || stream.LastTime.Before(windowStart) {
		return new(0.0)
	}

	// Older servers cannot look up a message by time.
	first, err := r.client.Reader(r.Stream).FirstSince(ctx, windowStart)
	if err != nil || first == nil {
		return nil
	}

	stored := max(0, float64(stream.LastSequence+1)-float64(first.Sequence))

	return new(stored / rateWindow.Seconds())
}

func (r *Reader) connectNATS(ctx context.Context) error {
	if r.client != nil {
		return nil
	}

	client, err := jsadmin.Dial(ctx, r.NATS)
	if err != nil {
		return err
	}
	r.client = client

	return nil
}

func (r *Reader) closeNATS() {
	if r.client != nil {
		r.client.Close()
		r.client = nil
	}
}

// natsAddress returns the first configured server, without scheme and credentials.
func (r *Reader) natsAddress() string {
	firstURL, _, _ := strings.Cut(r.NATS.String(), ",")
	_, address, _ := strings.Cut(firstURL, "://")

	return address
}

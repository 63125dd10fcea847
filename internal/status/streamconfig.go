package status

import (
	"context"
	"reflect"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/forwarder"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/store/stream"
)

// recordTimeout keeps a locked table from delaying the next observation.
const recordTimeout = time.Second

// recordStream keeps the ledger's copy of the stream's configuration up to date while this process leads. The
// forwarder itself does not look at the stream as long as it is busy.
func (m *Monitor) recordStream(ctx context.Context, d Document, s Snapshot) {
	isLeader := d.Process.Leads && d.Process.Forwarder.State != forwarder.Failed
	isReadable := s.PostgresErr == nil && s.NATSErr == nil && s.Stream != nil
	isUsable := isReadable && s.Stream.Validate(s.Outbox.Subject) == nil

	if !isLeader || !isUsable {
		// Another process may record something else meanwhile.
		m.recordedStream = nil

		return
	}

	var err error
	if m.recordedStream, err = m.observer.recordStream(ctx, m.recordedStream); err != nil {
		m.log.Debug("cannot record the configuration of the stream", "error", err.Error())
	}
}

// recordStream returns the configuration of the stream, and stores it unless it is the recorded one. It must follow
// an observation that has read NATS.
func (o *Observer) recordStream(ctx context.Context, recorded stream.Config) (stream.Config, error) {
	ctx, cancel := context.WithTimeout(ctx, recordTimeout)
	defer cancel()

	config, err := o.client.ReadConfig(ctx, o.Outbox.Stream)
	if err != nil || reflect.DeepEqual(config, recorded) {
		return recorded, err
	}

	if err := ledger.New(o.DB, o.Outbox).Source.RecordStreamConfig(ctx, config); err != nil {
		return nil, err
	}

	return config, nil
}

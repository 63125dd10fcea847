package ledger

import (
	"context"
	"encoding/json"
	"fmt"

	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/stream"
)

const (
	streamConfigSQL = `SELECT (SELECT stream_config FROM {schema}.outbox_source WHERE source = $1)`

	// recordStreamConfigSQL neither writes nor locks the row if the configuration is unchanged.
	recordStreamConfigSQL = `
		INSERT INTO {schema}.outbox_source (source, stream_config)
		SELECT $1, $2::text::jsonb
		WHERE NOT EXISTS (SELECT FROM {schema}.outbox_source WHERE source = $1 AND stream_config = $2::text::jsonb)
		ON CONFLICT (source) DO UPDATE SET stream_config = excluded.stream_config`
)

// StreamConfig returns the configuration that the outbox's stream was last seen with, or nil if it
// has never been seen. PostgreSQL keeps this copy so that a deleted stream can be recreated as it
// was.
func (s Source) StreamConfig(ctx context.Context) (stream.Config, error) {
	return pg.QueryValue[stream.Config](ctx, s.db.Conn, "read the recorded configuration of the stream", s.db.SQL(streamConfigSQL), s.source)
}

// RecordStreamConfig stores the configuration of the stream. That must be one which accepts events: a sealed
// stream, for example, could not be created again.
func (s Source) RecordStreamConfig(ctx context.Context, config stream.Config) error {
	encoded, err := json.Marshal(config)
	if err != nil {
		return fmt.Errorf("encode the configuration of the stream: %w", err)
	}

	return s.db.Exec(ctx, "record the configuration of the stream", recordStreamConfigSQL, s.source, string(encoded))
}

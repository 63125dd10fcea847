package inbox

import (
	"errors"
	"strings"
	"testing"

	"github.com/nats-io/nats.go/jetstream"
)

func expectInvalidConfig(t *testing.T, err error, mention string) {
	t.Helper()

	if !errors.Is(err, ErrInvalidConfig) || !strings.Contains(err.Error(), mention) {
		t.Errorf("got %v, want ErrInvalidConfig mentioning %q", err, mention)
	}
}

func TestIncompatibleJetStreamConsumersAreRejected(t *testing.T) {
	t.Parallel()

	tests := []struct {
		mention string
		source  jetstream.ConsumerConfig
		ordered bool
	}{
		{mention: "max_deliver", source: jetstream.ConsumerConfig{MaxDeliver: 3}},
		{mention: "ack policy", source: jetstream.ConsumerConfig{AckPolicy: jetstream.AckAllPolicy}},
		{mention: "use OrderedConsumerConfig", source: ConsumerConfig("a"), ordered: true},
		{mention: "use ConsumerConfig", source: OrderedConsumerConfig("b")},
	}

	f := newFixture(t)
	for _, tt := range tests {
		f.sourceConfig = tt.source

		_, err := New(f.pool(), f.ensureSource(), writeEffect, Config{Name: "billing", Ordered: tt.ordered})
		expectInvalidConfig(t, err, tt.mention)
	}
}

func TestInvalidArgumentsAreRejected(t *testing.T) {
	t.Parallel()

	f := newFixture(t)
	pool := f.pool("pool_max_conns=4")

	configs := map[string]Config{
		"Config.Name":    {},
		"Config.MaxRate": {Name: "billing", MaxRate: -1},
		"pool_max_conns": {Name: "billing", Workers: 4},
	}
	for mention, cfg := range configs {
		_, err := New(pool, f.ensureSource(), writeEffect, cfg)
		expectInvalidConfig(t, err, mention)
	}

	_, err := New(pool, f.ensureSource(), nil, Config{Name: "billing"})
	expectInvalidConfig(t, err, "handler")

	_, err = Once(t.Context(), f.begin(), "billing", "")
	expectInvalidConfig(t, err, "event ID")

	// An unset retention must not delete the entire deduplication history.
	_, err = Prune(t.Context(), pool, "billing", 0)
	expectInvalidConfig(t, err, "retention")
}

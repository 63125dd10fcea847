package inbox

import (
	"errors"
	"strings"
	"testing"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func expectInvalidConfig(t *testing.T, err error, mention string) {
	t.Helper()

	if !errors.Is(err, ErrInvalidConfig) || !strings.Contains(err.Error(), mention) {
		t.Errorf("got %v, want ErrInvalidConfig mentioning %q", err, mention)
	}
}

func TestIncompatibleJetStreamConsumersAreRejected(t *testing.T) {
	t.Parallel()

	tests := map[string]jetstream.ConsumerConfig{
		"max_deliver":     {MaxDeliver: 3},
		"ack policy":      {AckPolicy: jetstream.AckAllPolicy},
		"headers_only":    {HeadersOnly: true},
		"priority policy": sourceConfig("", true),
		"filter subjects": {FilterSubject: "other"},
	}

	f := newFixture(t)
	pool := f.pool()

	run := func(source jetstream.ConsumerConfig, cfg Config) error {
		f.sourceConfig = source
		f.sourceConfig.Durable = testenv.UniqueName("billing")
		f.ensureSource()

		cfg.Name = f.sourceConfig.Durable
		cfg.Stream = f.stream
		consumer, err := New(pool, f.js, writeEffect, cfg)
		must(t, err)

		return consumer.Run(f.ctx())
	}

	for mention, source := range tests {
		expectInvalidConfig(t, run(source, Config{Subjects: []string{f.stream + ".>"}}), mention)
	}
	expectInvalidConfig(t, run(jetstream.ConsumerConfig{}, Config{Ordered: true}), "Config.Ordered requires")
}

func TestInvalidArgumentsAreRejected(t *testing.T) {
	t.Parallel()

	f := newFixture(t)
	pool := f.pool("pool_max_conns=4")

	configs := map[string]Config{
		"Config.Name":      {},
		"Config.MaxRate":   {Name: "billing", MaxRate: -1},
		"not a valid name": {Name: "billing.v2"},
		"pool_max_conns":   {Name: "billing", Workers: 4},
	}
	for mention, cfg := range configs {
		_, err := New(pool, f.js, writeEffect, cfg)
		expectInvalidConfig(t, err, mention)
	}

	_, err := New(pool, f.js, nil, Config{Name: "billing"})
	expectInvalidConfig(t, err, "handler")

	_, err = Once(t.Context(), f.begin(), "billing", "")
	expectInvalidConfig(t, err, "event ID")

	// An unset retention must not delete the entire deduplication history.
	_, err = Prune(t.Context(), pool, "billing", 0)
	expectInvalidConfig(t, err, "retention")
}

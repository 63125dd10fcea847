package relay_test

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"sync/atomic"
	"testing"

	"github.com/prometheus/client_golang/prometheus"
	"go.uber.org/goleak"
	"golang.org/x/sync/errgroup"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
	"github.com/outbox-cdc/outbox-cdc/relay"
)

func TestTwoURLsAreEnough(t *testing.T) {
	t.Parallel()

	cfg := relay.Config{DatabaseURL: testenv.Postgres(t).NewDatabase(t), NATSURL: testenv.SharedNATS(t)}
	must(t, relay.Setup(t.Context(), cfg))
	start(t, cfg)

	appendEvent(t, cfg, "Placed")

	cfg.Stream = "OUTBOX"
	expectEvents(t, cfg, "Placed")
}

// Each replica writes as soon as its own Setup has returned, while the others are still in theirs.
func TestReplicasSetUpConcurrently(t *testing.T) {
	t.Parallel()

	const replicas = 6

	cfg := newConfig(t)

	var group errgroup.Group
	for range replicas {
		group.Go(func() error {
			if err := relay.Setup(t.Context(), cfg); err != nil {
				return err
			}

			_, err := testenv.TryQuery(t.Context(), cfg.DatabaseURL, "SELECT outbox_append('order', '1', 'Placed', '{}')")

			return err
		})
	}
	must(t, group.Wait())

	start(t, cfg)
	expectEvents(t, cfg, slices.Repeat([]string{"Placed"}, replicas)...)
}

// A service calls Setup whenever it starts, which may be right after a failover has lost the slot.
func TestSetupAfterALostSlotKeepsTheOrder(t *testing.T) {
	t.Parallel()

	for _, disableRecovery := range []bool{false, true} {
		t.Run(fmt.Sprint("DisableRecovery=", disableRecovery), func(t *testing.T) {
			t.Parallel()

			cfg := newConfig(t)
			cfg.DisableRecovery = disableRecovery
			must(t, relay.Setup(t.Context(), cfg))

			stop := start(t, cfg)
			appendEvent(t, cfg, "Delivered")
			expectEvents(t, cfg, "Delivered")
			stop()

			appendEvent(t, cfg, "InLostSlot")
			dropSlot(t, cfg)
			appendEvent(t, cfg, "WithoutSlot")

			must(t, relay.Setup(t.Context(), cfg))
			appendEvent(t, cfg, "InNewSlot")

			start(t, cfg)
			appendEvent(t, cfg, "WhileRunning")
			expectEvents(t, cfg, "Delivered", "InLostSlot", "WithoutSlot", "InNewSlot", "WhileRunning")
		})
	}
}

func TestRunReplacesALostSlotByDefault(t *testing.T) {
	t.Parallel()

	for _, autoSetup := range []bool{false, true} {
		t.Run(fmt.Sprint("AutoSetup=", autoSetup), func(t *testing.T) {
			t.Parallel()

			cfg := newConfig(t)
			cfg.AutoSetup = autoSetup
			must(t, relay.Setup(t.Context(), cfg))

			dropSlot(t, cfg)
			appendEvent(t, cfg, "WithoutSlot")

			start(t, cfg)
			appendEvent(t, cfg, "WhileRunning")
			expectEvents(t, cfg, "WithoutSlot", "WhileRunning")
		})
	}
}

func TestStandbyTakesOverFromStoppedLeader(t *testing.T) {
	t.Parallel()

	leader := newConfig(t)
	leader.AutoSetup = true
	leader.Handler = &relay.Handler{}
	stopLeader := start(t, leader)
	waitState(t, leader.Handler, "streaming")

	standby := leader
	standby.Handler = &relay.Handler{}
	start(t, standby)
	waitState(t, standby.Handler, "standby")

	appendEvent(t, leader, "First")
	expectEvents(t, leader, "First")

	stopLeader()
	appendEvent(t, leader, "Second")
	expectEvents(t, leader, "First", "Second")
}

// This test is not parallel, because it looks at all goroutines.
func TestRunLeavesNothingBehind(t *testing.T) {
	registry := prometheus.NewPedanticRegistry()

	cfg := newConfig(t)
	cfg.Registerer = registry
	cfg.Handler = &relay.Handler{}
	cfg.Retention = testenv.Timeout

	before := goleak.IgnoreCurrent()

	must(t, relay.Setup(t.Context(), cfg))

	for range 2 {
		stop := start(t, cfg)
		waitMetric(t, registry, "outbox_cdc_slot_lag_bytes", cfg.Slot)
		waitState(t, cfg.Handler, "streaming")
		stop()

		goleak.VerifyNone(t, before)

		if families, _ := registry.Gather(); len(families) > 0 {
			t.Errorf("%d metrics are still registered", len(families))
		}
	}
}

func TestRelaysShareARegistry(t *testing.T) {
	t.Parallel()

	registry := prometheus.NewPedanticRegistry()

	var cfg relay.Config
	for range 2 {
		cfg = newConfig(t)
		cfg.AutoSetup = true
		cfg.Registerer = registry
		start(t, cfg)

		waitMetric(t, registry, "outbox_cdc_slot_lag_bytes", cfg.Slot)
	}

	cfg.Handler = &relay.Handler{}
	if err := relay.Run(testenv.Context(t, testenv.Timeout), cfg); !errors.Is(err, relay.ErrInvalidConfig) {
		t.Errorf("a second relay with the same labels: got %v, want ErrInvalidConfig", err)
	}

	waitMetric(t, registry, "outbox_cdc_state", cfg.Slot)
	waitState(t, cfg.Handler, "not running")
}

// waitMetric waits until the registry has a series of the metric for the slot.
func waitMetric(t *testing.T, registry prometheus.Gatherer, name, slot string) {
	t.Helper()

	testenv.Eventually(t, testenv.Timeout, func() error {
		families, err := registry.Gather()
		must(t, err)

		for _, family := range families {
			for _, series := range family.GetMetric() {
				for _, label := range series.GetLabel() {
					if family.GetName() == name && label.GetName() == "outbox" && label.GetValue() == slot {
						return nil
					}
				}
			}
		}

		return fmt.Errorf("no %s for slot %s", name, slot)
	})
}

func TestHandlerServesUnderAPrefix(t *testing.T) {
	t.Parallel()

	cfg := newConfig(t)
	cfg.AutoSetup = true
	cfg.Handler = &relay.Handler{}

	mux := http.NewServeMux()
	mux.Handle("/outbox/", http.StripPrefix("/outbox", cfg.Handler))

	expect := func(want int, paths ...string) {
		t.Helper()

		for _, path := range paths {
			if got := get(mux, "/outbox/"+path).Code; got != want {
				t.Errorf("GET /outbox/%s: got %d, want %d", path, got, want)
			}
		}
	}

	expect(http.StatusOK, "livez")
	expect(http.StatusServiceUnavailable, "", "readyz")

	stop := start(t, cfg)
	waitState(t, cfg.Handler, "streaming")
	expect(http.StatusOK, "", "page.js", "status", "metrics", "livez", "readyz")

	if err := relay.Run(testenv.Context(t, testenv.Timeout), cfg); !errors.Is(err, relay.ErrInvalidConfig) {
		t.Errorf("a second relay with the same handler: got %v, want ErrInvalidConfig", err)
	}

	stop()
	expect(http.StatusServiceUnavailable, "", "readyz")
}

func TestEachConnectionAsksForThePassword(t *testing.T) {
	t.Parallel()

	cfg := newConfig(t)
	must(t, relay.Setup(t.Context(), cfg))

	role := testenv.UniqueName("rotating")
	testenv.Exec(t, cfg.DatabaseURL, "CREATE ROLE "+role+" LOGIN SUPERUSER PASSWORD 'first'")
	requirePassword(t, cfg.DatabaseURL, role)

	var password atomic.Value
	password.Store("first")

	rotating := cfg
	rotating.DatabaseURL = testenv.WithUser(t, cfg.DatabaseURL, role, "expired")

	if err := relay.Setup(t.Context(), rotating); !errors.Is(err, relay.ErrOperatorAction) {
		t.Fatalf("without the hook: got %v, want a rejected login", err)
	}

	rotating.DatabasePassword = func(context.Context) (string, error) { return fmt.Sprint(password.Load()), nil }
	start(t, rotating)

	appendEvent(t, cfg, "First")
	expectEvents(t, cfg, "First")

	testenv.Exec(t, cfg.DatabaseURL, "ALTER ROLE "+role+" PASSWORD 'second'")
	password.Store("second")
	testenv.Query(t, cfg.DatabaseURL, "SELECT pg_terminate_backend(pid, 10000) FROM pg_stat_activity WHERE usename = $1", role)

	appendEvent(t, cfg, "Second")
	expectEvents(t, cfg, "First", "Second")
}

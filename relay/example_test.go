package relay_test

import (
	"context"
	"errors"
	"fmt"
	"log"
	"net/http"
	"net/http/httptest"
	"os"
	"os/signal"
	"strings"
	"syscall"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/outbox-cdc/outbox-cdc/relay"
)

func Example() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()

	cfg := relay.Config{
		DatabaseURL: os.Getenv("DATABASE_URL"),
		NATSURL:     os.Getenv("NATS_URL"),
		Registerer:  prometheus.DefaultRegisterer,
	}

	if err := relay.Setup(ctx, cfg); err != nil {
		log.Print(err)
		return
	}

	// Run returns nil after a signal, once the events in flight are acknowledged.
	if err := relay.Run(ctx, cfg); err != nil {
		log.Print(err)
	}
}

func ExampleConfig_databasePassword() {
	cfg := relay.Config{
		DatabaseURL: "postgres://forwarder@db.example.com/shop?sslmode=verify-full",
		NATSURL:     "nats://nats.example.com",

		// A sidecar keeps the token in this file valid.
		DatabasePassword: func(context.Context) (string, error) {
			token, err := os.ReadFile("/run/secrets/database-token")

			return strings.TrimSpace(string(token)), err
		},
	}

	if err := relay.Run(context.Background(), cfg); err != nil {
		log.Print(err)
	}
}

func ExampleHandler() {
	cfg := relay.Config{Handler: &relay.Handler{}}

	mux := http.NewServeMux()
	mux.Handle("/outbox/", http.StripPrefix("/outbox", cfg.Handler))

	// The relay is not ready until Run is called with cfg.
	for _, path := range []string{"/outbox/livez", "/outbox/readyz"} {
		response := httptest.NewRecorder()
		mux.ServeHTTP(response, httptest.NewRequest(http.MethodGet, path, nil))

		fmt.Println(path, response.Code)
	}

	// Output:
	// /outbox/livez 200
	// /outbox/readyz 503
}

func ExampleError() {
	err := relay.Setup(context.Background(), relay.Config{DatabaseURL: "postgres://localhost/shop"})

	fmt.Println(errors.Is(err, relay.ErrInvalidConfig))

	if failure, ok := errors.AsType[*relay.Error](err); ok {
		fmt.Println(failure.Message)
		fmt.Println(failure.Hint)
	}

	// Output:
	// true
	// Config.NATSURL is required
	// set it to nats://host:4222
}

package main

import (
	"context"
	"flag"
	"log"
	"net/http"
	"os/signal"
	"syscall"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
	"github.com/prometheus/client_golang/prometheus/promhttp"
	"golang.org/x/sync/errgroup"

	"github.com/outbox-cdc/outbox-cdc/inbox"
)

func main() {
	databaseURL := flag.String("database-url", "", "URL of the database")
	natsURL := flag.String("nats-url", "", "URL of the NATS server")
	stream := flag.String("stream", "", "name of the stream")
	address := flag.String("http", "", "address at which to serve metrics")
	flag.Parse()

	// The server ends with the process.
	server := &http.Server{Addr: *address, Handler: promhttp.Handler(), ReadHeaderTimeout: time.Minute}
	go func() { log.Fatal(server.ListenAndServe()) }()

	if err := run(*databaseURL, *natsURL, *stream); err != nil {
		log.Fatal(err)
	}
}

func run(databaseURL, natsURL, stream string) error {
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()

	nc, err := nats.Connect(natsURL, nats.MaxReconnects(-1))
	if err != nil {
		return err
	}
	defer nc.Close()

	js, err := jetstream.New(nc)
	if err != nil {
		return err
	}

	group, ctx := errgroup.WithContext(ctx)
	for _, name := range []string{"ordered", "unordered"} {
		config := inbox.Config{Name: name, Stream: stream, Ordered: name == "ordered", Workers: 2, Batch: 50}
		group.Go(func() error { return consume(ctx, databaseURL, js, config) })
	}

	return group.Wait()
}

const recordSQL = `
	INSERT INTO handled (consumer, event_id, is_republished)
	VALUES ($1, $2, $3)`

func consume(ctx context.Context, databaseURL string, js jetstream.JetStream, config inbox.Config) error {
	// The pool stays open until the program exits. After inbox.ErrHandlerStuck, Close would wait for the handler.
	pool, err := pgxpool.New(ctx, databaseURL)
	if err != nil {
		return err
	}

	record := func(ctx context.Context, tx pgx.Tx, event inbox.Event) error {
		_, err := tx.Exec(ctx, recordSQL, config.Name, event.ID, event.Header.Get("Outbox-Republished") != "")
		return err
	}

	consumer, err := inbox.New(pool, js, record, config)
	if err != nil {
		return err
	}

	return consumer.Run(ctx)
}

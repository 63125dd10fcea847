package main

import (
	"context"
	"log"
	"os"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/outbox-cdc/outbox-cdc/outbox"
)

func main() {
	ctx := context.Background()

	pool, err := pgxpool.New(ctx, os.Getenv("APP_URL"))
	if err != nil {
		log.Fatal(err)
	}

	if err := payOrder(ctx, pool); err != nil {
		log.Fatal(err)
	}
}

func payOrder(ctx context.Context, pool *pgxpool.Pool) error {
	// Insert block 1 of "pgx".
}

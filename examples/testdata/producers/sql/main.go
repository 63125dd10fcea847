package main

import (
	"context"
	"database/sql"
	"log"
	"os"

	_ "github.com/jackc/pgx/v5/stdlib"

	"github.com/outbox-cdc/outbox-cdc/outbox"
)

func main() {
	db, err := sql.Open("pgx", os.Getenv("APP_URL"))
	if err != nil {
		log.Fatal(err)
	}

	if err := payOrder(context.Background(), db); err != nil {
		log.Fatal(err)
	}
}

func payOrder(ctx context.Context, db *sql.DB) error {
	// Insert block 1 of "database/sql".
}

package migrations_test

import (
	"context"
	"log"
	"os"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/migrations"
)

// This example creates or upgrades the tables of an outbox.
func Example() {
	ctx := context.Background()

	conn, err := pgx.Connect(ctx, os.Getenv("DATABASE_URL"))
	if err != nil {
		log.Fatal(err)
	}
	defer conn.Close(ctx)

	// PostgreSQL runs the statements of one query in one transaction.
	if _, err := conn.Exec(ctx, migrations.Outbox("public", "outbox").Script()); err != nil {
		log.Print(err)
	}
}

package main

import (
	"log"
	"os"

	"gorm.io/driver/postgres"
	"gorm.io/gorm"

	"github.com/outbox-cdc/outbox-cdc/outbox"
)

type Order struct {
	ID    int
	State string
}

func main() {
	db, err := gorm.Open(postgres.Open(os.Getenv("APP_URL")), &gorm.Config{PrepareStmt: true})
	if err != nil {
		log.Fatal(err)
	}

	// With PrepareStmt, GORM wraps the *sql.Tx. The guide says that package outbox accepts the wrapper.
	tx := db.Begin()
	_ = tx.Statement.ConnPool.(outbox.SQLTx)
	tx.Rollback()

	if err := payOrder(db); err != nil {
		log.Fatal(err)
	}
}

func payOrder(db *gorm.DB) error {
	// Insert block 1 of "GORM".
}

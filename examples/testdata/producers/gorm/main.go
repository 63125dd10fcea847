package main

import (
	"log"
	"os"

	"gorm.io/driver/postgres"
	"gorm.io/gorm"
)

type Order struct {
	ID    int
	State string
}

func main() {
	db, err := gorm.Open(postgres.Open(os.Getenv("APP_URL")))
	if err != nil {
		log.Fatal(err)
	}

	if err := payOrder(db); err != nil {
		log.Fatal(err)
	}
}

func payOrder(db *gorm.DB) error {
	// Insert block 1 of "GORM".
}

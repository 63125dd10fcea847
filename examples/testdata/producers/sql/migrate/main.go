package main

import (
	"log"
	"os"

	"github.com/golang-migrate/migrate/v4"
	_ "github.com/golang-migrate/migrate/v4/database/postgres"
	_ "github.com/golang-migrate/migrate/v4/source/file"
)

func main() {
	migrations, err := migrate.New("file://.", os.Getenv("OWNER_URL"))
	if err != nil {
		log.Fatal(err)
	}

	if err := migrations.Up(); err != nil {
		log.Fatal(err)
	}
}

// A module of its own keeps these libraries out of the main go.mod. The test copies this file, points
// it at the checkout, and lets the go command add the indirect requirements.
module producers

go 1.26.0

require (
	github.com/golang-migrate/migrate/v4 v4.20.1
	github.com/outbox-cdc/outbox-cdc/outbox v0.0.0
	github.com/pressly/goose/v3 v3.30.2
	gorm.io/driver/postgres v1.6.3
	gorm.io/gorm v1.31.2
)

// Importing a module raises an application's versions to the ones that are required here, so these are the oldest
// that work. Do not update them routinely. The module in examples/shop tests this one with the newest versions.
module github.com/outbox-cdc/outbox-cdc/outbox

go 1.24.0

require (
	github.com/google/uuid v1.6.0
	github.com/jackc/pgx/v5 v5.7.0
	go.opentelemetry.io/otel/trace v1.24.0
)

require (
	github.com/jackc/pgpassfile v1.0.0 // indirect
	github.com/jackc/pgservicefile v0.0.0-20240606120523-5a60cdf6a761 // indirect
	go.opentelemetry.io/otel v1.24.0 // indirect
	golang.org/x/crypto v0.17.0 // indirect
	golang.org/x/text v0.14.0 // indirect
)

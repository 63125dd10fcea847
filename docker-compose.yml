# Runs PostgreSQL, NATS and the forwarder for local development:
#
#   docker compose up --build --detach
#   docker compose logs -f forwarder
#   docker compose exec forwarder outbox-cdc status
#   psql postgres://outbox:outbox@127.0.0.1:15432/app
#   curl http://127.0.0.1:9477/readyz
#
# Do not use these credentials in production. Ports are published on the loopback interface only.

services:
  postgres:
    image: postgres:17.10
    command: ["postgres", "-c", "wal_level=logical"]
    environment:
      POSTGRES_USER: outbox
      POSTGRES_PASSWORD: outbox
      POSTGRES_DB: app
    # A PostgreSQL server on the host usually has port 5432.
    ports:
      - "127.0.0.1:15432:5432"
    volumes:
      - postgres:/var/lib/postgresql/data
    # Probe over TCP, because the temporary server that initializes the database listens only on
    # the Unix-domain socket.
    healthcheck:
      test: ["CMD", "pg_isready", "--quiet", "--host=127.0.0.1", "--username=outbox", "--dbname=app"]
      interval: 2s
      timeout: 3s
      retries: 30
    stop_grace_period: 30s
    restart: unless-stopped

  nats:
    image: nats:2.15.3-alpine
    command: ["--config", "/etc/nats/outbox.conf"]
    ports:
      - "127.0.0.1:4222:4222"
    volumes:
      - ./deploy/nats.conf:/etc/nats/outbox.conf:ro
      - nats:/data
    healthcheck:
      test: ["CMD", "wget", "--quiet", "--output-document=/dev/null", "http://127.0.0.1:8222/healthz"]
      interval: 2s
      timeout: 3s
      retries: 30
    stop_grace_period: 30s
    restart: unless-stopped

  # Creates the tables, publication, stream and replication slot, then exits.
  setup:
    image: outbox-cdc:local
    build: .
    pull_policy: never # No registry has this image.
    command: ["setup"]
    environment: &connection
      OUTBOX_CDC_DATABASE_URL: postgres://outbox:outbox@postgres:5432/app?sslmode=disable
      OUTBOX_CDC_NATS_URL: nats://nats:4222
    depends_on:
      postgres:
        condition: service_healthy
      nats:
        condition: service_healthy
    restart: "no"

  forwarder:
    image: outbox-cdc:local
    pull_policy: never
    command: ["start"]
    environment:
      <<: *connection
      OUTBOX_CDC_HTTP: 0.0.0.0:9477
    ports:
      - "127.0.0.1:9477:9477"
    depends_on:
      setup:
        condition: service_completed_successfully
      postgres:
        condition: service_healthy
      nats:
        condition: service_healthy
    # Must exceed --shutdown-timeout, which defaults to 10s.
    stop_grace_period: 15s
    # It exits with 0 when the host shuts down. With on-failure, only the servers would come back,
    # and the slot would retain WAL without limit.
    restart: unless-stopped

volumes:
  postgres:
  nats:

-- The events that each consumer has processed, for deduplication.
CREATE TABLE IF NOT EXISTS {schema}.inbox (
  consumer     text        NOT NULL,
  event_id     text        NOT NULL,
  processed_at timestamptz NOT NULL DEFAULT now(),
  PRIMARY KEY (consumer, event_id)
);
CREATE INDEX IF NOT EXISTS inbox_processed_at ON {schema}.inbox (consumer, processed_at);

-- The number of handler errors and process crashes for each event.
CREATE TABLE IF NOT EXISTS {schema}.inbox_attempt (
  consumer       text        NOT NULL,
  event_id       text        NOT NULL,
  attempts       integer     NOT NULL DEFAULT 0,
  crashes        integer     NOT NULL DEFAULT 0,
  last_failed_at timestamptz NOT NULL DEFAULT now(),
  last_error     text,
  PRIMARY KEY (consumer, event_id)
);

-- Events that a consumer has stopped retrying. Set retry_requested_at to retry one.
CREATE TABLE IF NOT EXISTS {schema}.inbox_dead_letter (
  id                 bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
  consumer           text        NOT NULL,
  event_id           text        NOT NULL,
  event_type         text        NOT NULL,
  aggregate_type     text        NOT NULL,
  aggregate_id       text        NOT NULL,
  stream             text        NOT NULL,
  stream_sequence    bigint      NOT NULL,
  subject            text        NOT NULL,
  headers            json        NOT NULL, -- header name to array of values
  payload            bytea,                -- message body
  reason_code        text        NOT NULL,
  reason             text        NOT NULL,
  attempts           integer     NOT NULL,
  dead_at            timestamptz NOT NULL DEFAULT now(),
  retry_requested_at timestamptz,
  retry_started_at   timestamptz,
  resolved_at        timestamptz,
  resolution         text
);
CREATE INDEX IF NOT EXISTS inbox_dead_letter_open
  ON {schema}.inbox_dead_letter (consumer, event_id) WHERE resolved_at IS NULL;

-- The last version of each aggregate that a consumer with VersionGuard has handled.
CREATE TABLE IF NOT EXISTS {schema}.inbox_version (
  consumer       text   NOT NULL,
  aggregate_type text   NOT NULL,
  aggregate_id   text   NOT NULL,
  version        bigint NOT NULL,
  PRIMARY KEY (consumer, aggregate_type, aggregate_id)
);

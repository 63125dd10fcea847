CREATE TABLE IF NOT EXISTS {schema}.inbox (
  consumer     text        NOT NULL,
  event_id     text        NOT NULL,
  processed_at timestamptz NOT NULL DEFAULT now(),
  PRIMARY KEY (consumer, event_id)
);
CREATE INDEX IF NOT EXISTS inbox_processed_at ON {schema}.inbox (consumer, processed_at);

COMMENT ON TABLE {schema}.inbox IS 'The events that each consumer has processed, for deduplication.';

CREATE TABLE IF NOT EXISTS {schema}.inbox_attempt (
  consumer       text        NOT NULL,
  event_id       text        NOT NULL,
  attempts       integer     NOT NULL DEFAULT 0,
  crashes        integer     NOT NULL DEFAULT 0,
  last_failed_at timestamptz NOT NULL DEFAULT now(),
  last_error     text,
  PRIMARY KEY (consumer, event_id)
);

COMMENT ON TABLE {schema}.inbox_attempt IS 'The failed attempts to handle each event.';
COMMENT ON COLUMN {schema}.inbox_attempt.attempts IS 'How often the handler has returned an error.';
COMMENT ON COLUMN {schema}.inbox_attempt.crashes IS
  'How often the process has ended while it handled the event.';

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
  headers            json        NOT NULL,
  payload            bytea,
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

COMMENT ON TABLE {schema}.inbox_dead_letter IS 'Events that a consumer has stopped retrying.';
COMMENT ON COLUMN {schema}.inbox_dead_letter.headers IS
  'A map from each header of the message to an array of its values.';
COMMENT ON COLUMN {schema}.inbox_dead_letter.payload IS 'The body of the message.';
COMMENT ON COLUMN {schema}.inbox_dead_letter.retry_requested_at IS 'Set this column to retry the event.';
COMMENT ON COLUMN {schema}.inbox_dead_letter.retry_started_at IS 'When the consumer began that retry.';
COMMENT ON COLUMN {schema}.inbox_dead_letter.resolved_at IS 'NULL while the dead letter is open.';

CREATE TABLE IF NOT EXISTS {schema}.inbox_version (
  consumer       text   NOT NULL,
  aggregate_type text   NOT NULL,
  aggregate_id   text   NOT NULL,
  version        bigint NOT NULL,
  PRIMARY KEY (consumer, aggregate_type, aggregate_id)
);

COMMENT ON TABLE {schema}.inbox_version IS
  'The last version of each aggregate that a consumer with VersionGuard has handled.';

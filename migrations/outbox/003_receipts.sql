-- A receipt names events that JetStream has acknowledged. An outbox row counts as delivered only if
-- a receipt names it. All outboxes in a schema share the table, and its layout is internal.
CREATE TABLE IF NOT EXISTS {schema}.outbox_receipt (
  id                bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
  source            text        NOT NULL,
  -- Receipts of a source are numbered consecutively from 1, and number 0 records the backfill. Those
  -- of rows that a backfill or "recover --accept" has skipped have no number.
  number            bigint,
  -- stored: acknowledged by the stream. void: since lost by the stream. accepted: waived by an operator.
  state             text        NOT NULL DEFAULT 'stored' CHECK (state IN ('stored', 'void', 'accepted')),
  event_ids         text[]      NOT NULL DEFAULT '{}',
  positions         bytea       NOT NULL DEFAULT '',
  -- The stream sequences of the messages, and the Nats-Msg-Id of the last one.
  first_seq         bigint      NOT NULL DEFAULT 0,
  last_seq          bigint      NOT NULL DEFAULT 0,
  last_message_id   text        NOT NULL DEFAULT '',
  stream_created_at timestamptz,
  -- The last event, and the system identifier of the cluster that its position belongs to.
  system_id         text        NOT NULL DEFAULT '',
  last_position     bytea       NOT NULL DEFAULT '',
  last_event_id     text        NOT NULL DEFAULT '',
  -- If set, the source had published nothing after last_seq as of this time.
  idle_at           timestamptz,
  stored_at         timestamptz NOT NULL DEFAULT now(),
  UNIQUE (source, number)
);

-- Event IDs are mostly random, so compressing them would only cost CPU time.
ALTER TABLE {schema}.outbox_receipt
  ALTER event_ids SET STORAGE EXTERNAL,
  ALTER positions SET STORAGE EXTERNAL;

CREATE INDEX IF NOT EXISTS outbox_receipt_stored_at ON {schema}.outbox_receipt (source, stored_at);
CREATE INDEX IF NOT EXISTS outbox_receipt_void ON {schema}.outbox_receipt (source, last_position) WHERE state = 'void';

-- The state of each source as observed by its leader, so that "status" works from any machine.
CREATE TABLE IF NOT EXISTS {schema}.outbox_source (
  source         text   PRIMARY KEY,
  -- The last state that a leader reported.
  leader         jsonb,
  -- The number of rows that the last audit found neither in a receipt nor in the slot.
  gap_events     bigint NOT NULL DEFAULT 0,
  -- Where the next audit resumes. NULL means that it checks the whole table.
  audit_cursor   jsonb,
  -- Incremented whenever gap_events or audit_cursor changes, so that stale results are discarded.
  audit_revision bigint NOT NULL DEFAULT 0
);

-- Earlier versions recorded gaps as dead letters. The audit now derives them from the receipts.
DELETE FROM {schema}.outbox_dead_letter WHERE event IS NULL AND reason_code = 'gap';

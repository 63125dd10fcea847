-- Events that can never be published as they are. All outboxes in a schema share the table.
CREATE TABLE IF NOT EXISTS {schema}.outbox_dead_letter (
  id          bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
  source      text        NOT NULL, -- <system identifier>/<source name>
  position    text        NOT NULL,
  event_id    text,
  subject     text,
  event       jsonb,                -- the columns of the row, each as text
  reason_code text        NOT NULL,
  reason      text        NOT NULL,
  attempts    integer     NOT NULL, -- number of times this event became a dead letter
  dead_at     timestamptz NOT NULL DEFAULT now(),
  resolved_at timestamptz,
  resolution  text,
  UNIQUE (source, position)
);

CREATE INDEX IF NOT EXISTS outbox_dead_letter_open ON {schema}.outbox_dead_letter (source) WHERE resolved_at IS NULL;

-- Unlike a B-tree, a hash index accepts an event ID of any length.
CREATE INDEX IF NOT EXISTS outbox_dead_letter_event ON {schema}.outbox_dead_letter USING hash (event_id);

CREATE INDEX IF NOT EXISTS outbox_dead_letter_lsn
  ON {schema}.outbox_dead_letter (source, (split_part(position, ':', 2)::pg_lsn));

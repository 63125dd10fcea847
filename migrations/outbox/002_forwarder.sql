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

-- Rows to republish. The table has the outbox's mapped columns, without constraints, and a reason.
-- Rows are inserted and deleted in one transaction: the slot delivers them, and the table stays empty.
DO $replay$
DECLARE
  caller_path text := pg_catalog.current_setting('search_path');
  column_list text;
BEGIN
  -- Other roles may have defined functions or operators in the caller's search_path.
  SET LOCAL search_path = pg_catalog, pg_temp;

  SELECT string_agg(quote_ident(attname), ', ' ORDER BY attnum) INTO column_list
  FROM pg_attribute
  WHERE attrelid = {table_text}::regclass AND attnum > 0 AND NOT attisdropped
    AND {mapped};

  EXECUTE format('CREATE TABLE IF NOT EXISTS %s AS SELECT %s, NULL::text AS reason FROM %s WITH NO DATA',
    {replay_text}, column_list, {table_text});

  PERFORM set_config('search_path', caller_path, true);
END
$replay$;

-- If another program's publication includes this table, deleting from it requires a replica identity.
ALTER TABLE {replay} REPLICA IDENTITY FULL;

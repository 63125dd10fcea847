-- After a table has been renamed, its function may still have the former name. Replacing that would
-- divert the events of its producers to the new table.
DO $guard$
DECLARE
  table_name    text := $name${table}$name$;
  function_name text := $name${append}$name$;
  definition    text := pg_catalog.pg_get_functiondef(pg_catalog.to_regproc(function_name));
BEGIN
  IF pg_catalog.to_regclass(table_name) IS NULL AND pg_catalog.strpos(definition, table_name) = 0 THEN
    RAISE duplicate_function USING MESSAGE = pg_catalog.format(
      'function %s writes to another table than %s, so this outbox needs another --table', function_name, table_name);
  END IF;
END
$guard$;

-- Producers insert events in the same transaction as the change that they describe. Only inserts
-- are published. The composite unique index also serves lookups by aggregate.
-- The event ID is a version 7 UUID. Unlike a random one, it is added to the end of its index, so an
-- insert writes far fewer full pages to the WAL.
CREATE TABLE IF NOT EXISTS {table} (
  id                bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
  event_id          uuid        NOT NULL DEFAULT {uuidv7} UNIQUE,
  aggregate_type    text        NOT NULL,
  aggregate_id      text        NOT NULL,
  aggregate_version bigint,
  event_type        text        NOT NULL,
  event_version     integer     NOT NULL DEFAULT 1,
  topic             text,
  payload           jsonb,
  headers           jsonb,
  traceparent       text,
  occurred_at       timestamptz NOT NULL DEFAULT now(),
  UNIQUE (aggregate_type, aggregate_id, aggregate_version, event_type)
);

-- Appends one event and returns its ID, for producers in any language. It runs with the caller's
-- privileges. Only the first three arguments are required; the others may be omitted or NULL.
CREATE OR REPLACE FUNCTION {append}(
  aggregate_type    text,
  aggregate_id      text,
  event_type        text,
  payload           jsonb       DEFAULT NULL,
  aggregate_version bigint      DEFAULT NULL,
  event_version     integer     DEFAULT NULL,
  headers           jsonb       DEFAULT NULL,
  topic             text        DEFAULT NULL,
  traceparent       text        DEFAULT NULL,
  event_id          uuid        DEFAULT NULL,
  occurred_at       timestamptz DEFAULT NULL
) RETURNS uuid LANGUAGE plpgsql AS $function$
BEGIN
  event_id := coalesce(event_id, {uuidv7});

  INSERT INTO {table} (
    event_id, aggregate_type, aggregate_id, aggregate_version, event_type, event_version,
    topic, payload, headers, traceparent, occurred_at
  ) VALUES (
    event_id, aggregate_type, aggregate_id, aggregate_version, event_type, coalesce(event_version, 1),
    topic, payload, headers, traceparent, coalesce(occurred_at, now())
  );

  RETURN event_id;
END
$function$;

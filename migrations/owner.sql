-- Stops if another role controls the schema of the forwarder's own tables, or one of those tables. A
-- view, trigger or default of that role's would run with the privileges of whoever continues.
DO $owner$
DECLARE
  caller_path text := pg_catalog.current_setting('search_path');
  planted     record;
BEGIN
  -- Other roles may have defined functions or operators in the caller's search_path.
  SET LOCAL search_path = pg_catalog, pg_temp;

  WITH object (name, owner) AS (
    SELECT format('schema %I', nspname), nspowner
    FROM pg_namespace
    WHERE nspname = {schema_name}
    UNION ALL
    SELECT format('relation %I.%I', nspname, relname), relowner
    FROM pg_class
    JOIN pg_namespace n ON n.oid = relnamespace
    WHERE nspname = {schema_name} AND relname IN ({table_names})
  ), trusted (role) AS (
    -- These roles have the current role's privileges already. That includes superusers.
    SELECT oid FROM pg_roles WHERE pg_has_role(oid, current_user, 'MEMBER')
    UNION
    -- A superuser counts as a member of every role, without having chosen to be one.
    SELECT oid FROM pg_roles WHERE pg_has_role(oid, 'MEMBER') AND current_setting('is_superuser') = 'off'
    UNION
    SELECT unnest(ARRAY[datdba, 'pg_database_owner'::regrole::oid]) FROM pg_database WHERE datname = current_database()
    UNION
    SELECT relowner
    FROM pg_class
    JOIN pg_namespace n ON n.oid = relnamespace
    WHERE nspname = {outbox_schema_name} AND relname = {outbox_name}
  )
  SELECT name, owner::regrole INTO planted FROM object WHERE owner NOT IN (SELECT role FROM trusted) LIMIT 1;

  IF FOUND THEN
    RAISE invalid_schema_definition USING MESSAGE = format(
      '%s belongs to role %s, which owns neither the database nor table %I.%I',
      planted.name, planted.owner, {outbox_schema_name}, {outbox_name});
  END IF;

  PERFORM set_config('search_path', caller_path, true);
END
$owner$;

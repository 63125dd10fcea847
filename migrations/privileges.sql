-- Revokes what ALTER DEFAULT PRIVILEGES has granted on the tables above, except for the outbox table.
-- Otherwise, a role that has no access to the outbox could still forge an event or a receipt, or read
-- payloads from dead letters. A comment marks each table as done, so that later grants survive a
-- repeated run.
DO $privileges$
DECLARE
  caller_path text := pg_catalog.current_setting('search_path');
  marker      text := 'Managed by outbox-cdc. Default privileges have been revoked.';
  target      record;
  inherited   record;
BEGIN
  -- Other roles may have defined functions or operators in the caller's search_path.
  SET LOCAL search_path = pg_catalog, pg_temp;

  FOR target IN
    SELECT c.oid::regclass AS name, c.relowner, c.relacl, comment
    FROM pg_class c
    JOIN pg_namespace n ON n.oid = c.relnamespace
    CROSS JOIN obj_description(c.oid, 'pg_class') AS comment
    WHERE n.nspname = {schema_name}
      AND c.relname IN ({table_names})
      AND strpos(coalesce(comment, ''), marker) = 0
  LOOP
    FOR inherited IN
      SELECT DISTINCT coalesce(quote_ident(rolname), 'PUBLIC') AS grantee
      FROM aclexplode(target.relacl)
      LEFT JOIN pg_roles ON pg_roles.oid = grantee
      WHERE grantee <> target.relowner
    LOOP
      EXECUTE format('REVOKE ALL ON %s FROM %s CASCADE', target.name, inherited.grantee);
    END LOOP;

    EXECUTE format('COMMENT ON TABLE %s IS %L', target.name, concat_ws(' ', target.comment, marker));
  END LOOP;

  PERFORM set_config('search_path', caller_path, true);
END
$privileges$;

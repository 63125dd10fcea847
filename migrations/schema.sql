-- Creates the schema if it is missing, without default privileges. IF NOT EXISTS would require the
-- CREATE privilege on the database even if the schema exists.
DO $schema$
DECLARE
  caller_path text := pg_catalog.current_setting('search_path');
  inherited   text;
BEGIN
  -- Other roles may have defined functions or operators in the caller's search_path.
  SET LOCAL search_path = pg_catalog, pg_temp;

  IF NOT EXISTS (SELECT FROM pg_namespace WHERE nspname = {schema_name}) THEN
    CREATE SCHEMA {schema};
    COMMENT ON SCHEMA {schema} IS {schema_comment};

    FOR inherited IN
      SELECT DISTINCT coalesce(quote_ident(rolname), 'PUBLIC')
      FROM pg_namespace
      CROSS JOIN aclexplode(nspacl)
      LEFT JOIN pg_roles ON pg_roles.oid = grantee
      WHERE nspname = {schema_name} AND grantee <> nspowner
    LOOP
      EXECUTE format('REVOKE ALL ON SCHEMA %I FROM %s', {schema_name}, inherited);
    END LOOP;
  END IF;

  PERFORM set_config('search_path', caller_path, true);
END
$schema$;

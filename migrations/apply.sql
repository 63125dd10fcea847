-- Applies the migrations that have not been recorded yet. If all have, it neither changes a table nor
-- takes a lock that a running forwarder or consumer could wait for.
DO $apply$
DECLARE
  caller_path   text := pg_catalog.current_setting('search_path');
  schema_oid    oid;
  former_tables name[];
  granted       record;
BEGIN
  -- Other roles may have defined functions or operators in the caller's search_path.
  SET LOCAL search_path = pg_catalog, pg_temp;

  schema_oid := to_regnamespace(quote_ident({schema_name}));
  former_tables := ARRAY(SELECT relname FROM pg_class WHERE relnamespace = schema_oid);

  IF {history_name} <> ALL (former_tables) THEN
    CREATE TABLE {history} (
      version    integer     PRIMARY KEY,
      applied_at timestamptz NOT NULL DEFAULT now()
    );
    COMMENT ON TABLE {history} IS 'The migrations of outbox-cdc that have been applied to this schema.';
  END IF;
{migrations}
  -- The new tables lose what ALTER DEFAULT PRIVILEGES has granted. Otherwise, a role that has no access
  -- to the outbox could still forge an event or a receipt, or read payloads from dead letters.
  FOR granted IN
    SELECT DISTINCT c.oid::regclass AS name, coalesce(quote_ident(rolname), 'PUBLIC') AS grantee
    FROM pg_class c
    CROSS JOIN aclexplode(relacl) AS acl
    LEFT JOIN pg_roles ON pg_roles.oid = acl.grantee
    WHERE relnamespace = schema_oid
      AND relname IN ({table_names})
      AND relname <> ALL (former_tables)
      AND acl.grantee <> relowner
  LOOP
    EXECUTE format('REVOKE ALL ON %s FROM %s CASCADE', granted.name, granted.grantee);
  END LOOP;

  -- On an older table, such a grant may stem from restoring a dump, but it may also be deliberate.
  FOR granted IN
{default_grants}  LOOP
    RAISE WARNING 'the grants to % on % match default privileges', granted.grantee, granted.tables
      USING HINT = format('REVOKE ALL ON %s FROM %s; -- unless that role needs them', granted.tables, granted.grantee);
  END LOOP;

  PERFORM set_config('search_path', caller_path, true);
END
$apply$;

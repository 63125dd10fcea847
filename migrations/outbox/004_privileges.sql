-- Revokes what ALTER DEFAULT PRIVILEGES has granted on the forwarder's own tables. Otherwise, a role
-- that is denied access to the outbox could still forge receipts, or read
-- payloads from dead letters. The outbox itself keeps its privileges.
--
-- Roles with replication privileges keep their access, because the forwarder runs as one of them.
-- A comment marks each table as done, so that privileges granted later survive a repeated run.
DO $privileges$
DECLARE
  caller_path text := pg_catalog.current_setting('search_path');
  marker      text := 'Managed by outbox-cdc. Default privileges have been revoked.';
  target      record;
  inherited   record;
  forwarder   name;
BEGIN
  -- Other roles may have defined functions or operators in the caller's search_path.
  SET LOCAL search_path = pg_catalog, pg_temp;

  FOR target IN
    SELECT c.oid::regclass AS name, c.relnamespace, c.relowner, c.relacl, comment
    FROM pg_class c
    CROSS JOIN obj_description(c.oid, 'pg_class') AS comment
    WHERE c.relnamespace = {schema_text}::regnamespace
      AND c.relname IN ('outbox_dead_letter', 'outbox_gap', 'outbox_migration', 'outbox_receipt', 'outbox_source')
      AND strpos(coalesce(comment, ''), marker) = 0
  LOOP
    FOR inherited IN
      SELECT DISTINCT privilege_type, grantee, coalesce(quote_ident(rolname), 'PUBLIC') AS grantee_name
      FROM pg_default_acl
      CROSS JOIN aclexplode(defaclacl) AS by_default
      JOIN aclexplode(target.relacl) AS granted USING (grantee, privilege_type)
      LEFT JOIN pg_roles ON pg_roles.oid = grantee
      WHERE defaclobjtype = 'r'
        AND defaclrole = target.relowner
        AND defaclnamespace IN (0, target.relnamespace)
        AND grantee <> target.relowner
    LOOP
      EXECUTE format('REVOKE %s ON %s FROM %s CASCADE', inherited.privilege_type, target.name, inherited.grantee_name);

      -- A forwarder may have had the privilege directly, through a group, or through PUBLIC (0).
      FOR forwarder IN
        SELECT rolname
        FROM pg_roles
        WHERE (rolreplication OR pg_has_role(oid, to_regrole('rds_replication'), 'USAGE'))
          AND (inherited.grantee = 0 OR pg_has_role(oid, inherited.grantee, 'USAGE'))
          AND NOT pg_has_role(oid, target.relowner, 'USAGE')
      LOOP
        EXECUTE format('GRANT %s ON %s TO %I', inherited.privilege_type, target.name, forwarder);
      END LOOP;
    END LOOP;

    EXECUTE format('COMMENT ON TABLE %s IS %L', target.name, concat_ws(' ', target.comment, marker));
  END LOOP;

  PERFORM set_config('search_path', caller_path, true);
END
$privileges$;

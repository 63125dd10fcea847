    -- The roles that have everything on a table that some default privileges would give them. The
    -- defaults of any role count, because a restore creates a table before it sets the owner. A role
    -- that may use replication is taken for the forwarder's, which needs its grants.
    SELECT coalesce(quote_ident(r.rolname), 'PUBLIC') AS grantee,
           string_agg(DISTINCT format('%I.%I', n.nspname, c.relname), ', ') AS tables
    FROM pg_namespace n
    JOIN pg_class c ON c.relnamespace = n.oid
    JOIN pg_default_acl d ON d.defaclobjtype = 'r' AND d.defaclnamespace IN (0::oid, n.oid)
    CROSS JOIN LATERAL (
      SELECT grantee, array_agg(privilege_type) AS privileges FROM aclexplode(d.defaclacl) GROUP BY grantee
    ) AS defaults
    LEFT JOIN pg_roles r ON r.oid = defaults.grantee
    WHERE n.nspname = {schema_name}
      AND c.relname IN ({table_names})
      AND defaults.grantee NOT IN (c.relowner, d.defaclrole)
      AND defaults.privileges <@ ARRAY(SELECT privilege_type FROM aclexplode(c.relacl) WHERE grantee = defaults.grantee)
      AND (r.rolreplication OR pg_has_role(r.oid, to_regrole('rds_replication'), 'USAGE')) IS NOT TRUE
    GROUP BY 1
    ORDER BY 1

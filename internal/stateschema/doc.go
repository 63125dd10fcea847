// Package stateschema has the numbered SQL migrations, the names of the tables that they create, and
// the catalog queries about those that both the migration scripts and the commands run. Package
// migrations offers the scripts to applications, and [Apply] runs them.
//
// Applied migrations are recorded in outbox_migration and inbox_migration. The highest recorded number
// is the version of the schema, however many outboxes share it. The standard outbox table is not recorded.
//
// [Set.Script] in migrations.go assembles a script. For an outbox, schema.sql creates the state
// schema and owner.sql checks who owns it. apply.sql then runs the files of outbox/ or inbox/, and
// warns about the grants that grants.sql finds. The files have placeholders, such as {schema} for an
// identifier and {schema_name} for the same name as a string, which the two render methods substitute.
//
// Every migration must:
//   - be idempotent, so that it can be applied again after its record has been deleted;
//   - keep the previous release working, so that upgrades can be rolling;
//   - contain no transaction control, so that other migration tools can run it;
//   - be valid inside a PL/pgSQL block, and qualify the names of our objects.
package stateschema

// Package migrations contains the numbered SQL files that create or upgrade the tables, and runs them. There are
// two sets: [Outbox] for producers and the forwarder, and [Inbox] for consumers.
//
// An application needs only [Set.Script]. Execute the script with your own driver or migration tool, and
// again after each upgrade of outbox-cdc. The outbox-cdc program and package inbox use [Apply] instead, which
// also waits for concurrent migrations.
//
// The outbox table, its append function and the inbox tables are in the application's schema. The
// forwarder's own tables are in a state schema, which all outboxes of a database normally share.
//
// Applied migrations are recorded in outbox_migration and inbox_migration. The highest recorded number
// is the version of the schema, however many outboxes share it. The standard outbox table is not recorded.
//
// # Writing a migration
//
// The migrations are in the directories outbox and inbox. They contain placeholders, such as {schema} for an
// identifier and {schema_name} for the same name as a string. Every migration must:
//   - be idempotent, so that it can be applied again after its record has been deleted;
//   - keep the previous release working, so that upgrades can be rolling;
//   - contain no transaction control, so that other migration tools can run it;
//   - be valid inside a PL/pgSQL block, and qualify the names of our objects.
//
// The other SQL files surround the migrations in a script. For an outbox, schema.sql creates the state
// schema, and owner.sql checks who owns it. apply.sql then runs the migrations that are not recorded yet, and
// warns about the grants that grants.sql finds.
package migrations

// Package migrations provides the numbered SQL migrations in two sets: [Outbox] for producers and
// the forwarder, and [Inbox] for consumers. It opens no connection: execute [Set.Script] with your
// own driver or migration tool.
//
// The outbox table, its append function and the inbox tables are in the application's schema. The
// forwarder's own tables are in a state schema, which all outboxes of a database normally share.
//
// Applied migrations are recorded in outbox_migration, per outbox table, and in inbox_migration.
// The highest recorded number is the schema version.
//
// Every migration must:
//   - be idempotent, because outboxes share tables and a dropped table is restored by reapplying it;
//   - keep the previous release working, so that upgrades can be rolling;
//   - contain no transaction control, so that other migration tools can run it.
//
// Migration.Objects is derived from the CREATE TABLE statements, which list one column per line.
package migrations

// Package migrations provides the numbered SQL migrations in two sets: [Outbox] for producers and
// the forwarder, and [Inbox] for consumers. It opens no connection: execute [Set.Script] with your
// own driver or migration tool.
//
// The outbox table, its append function and the inbox tables are in the application's schema. The
// forwarder's own tables are in a state schema, which all outboxes of a database normally share.
//
// Applied migrations are recorded in outbox_migration and inbox_migration. The highest recorded number
// is the version of the schema, however many outboxes share it. The standard outbox table is not recorded.
//
// Every migration must:
//   - be idempotent, so that it can be applied again after its record has been deleted;
//   - keep the previous release working, so that upgrades can be rolling;
//   - contain no transaction control, so that other migration tools can run it;
//   - be valid inside a PL/pgSQL block, and qualify the names of our objects.
package migrations

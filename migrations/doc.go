// Package migrations provides the SQL that creates or upgrades the tables, in two sets: [Outbox] for
// producers and the forwarder, and [Inbox] for consumers. It opens no connection: execute [Set.Script]
// with your own driver or migration tool, and again after each upgrade of outbox-cdc.
//
// The outbox table, its append function and the inbox tables are in the application's schema. The
// forwarder's own tables are in a state schema, which all outboxes of a database normally share.
//
// The previous release keeps working with the upgraded tables, so upgrades can be rolling.
package migrations

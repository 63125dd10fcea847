// Package identity answers one question: do the receipts describe this database and this table?
//
// A receipt names a row by its event ID alone. That is misleading in two cases:
//
//   - The database is an older copy, restored from a backup, or a clone. The stream then has events that the database
//     has never committed, and a sequence issues their IDs again. [Check] refuses such a database. It goes by the
//     [Evidence] that [ReadEvidence] collects from the stream, the WAL, the slot and the ledger.
//   - The table has been dropped and created again, and its IDs are not UUIDs. Every comparison is refused with
//     [FormerTableError] until [SwitchTable] has emptied the receipts.
//
// A message whose transaction a restore or a failover has undone is an orphan. [RecordOrphans] opens an incident for it.
//
// Putting an older copy back into service is up to package reconcile.
package identity

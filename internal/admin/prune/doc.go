// Package prune deletes or archives old rows of the outbox table, once or periodically.
//
// A row is the only copy from which a lost event can be recovered, so it is deleted only if
// the ledger of each outbox that would publish it can prove that it is safe to delete.
//
// A run walks the receipts from the oldest on. For each page, it finds the rows that they name,
// evaluates them, and deletes the proven ones. What it has to remember between pages is in temporary tables.
//
// # Reading order
//
//	prune.go      the walk
//	rows.go       which rows are old enough, and how they are found
//	proof.go      what the ledger of one outbox says about a row
//	others.go     other outboxes that publish the same rows
//	partition.go  time partitions, which are dropped whole
//	delete.go     deleting, archiving and dropping
package prune

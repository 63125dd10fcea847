// Package prune deletes or archives old rows of the outbox table, once or periodically.
//
// A row is the only copy from which a lost event can be recovered, so it is deleted only if
// the ledger can prove that it is safe to delete. actionFor in rows.go
// decides that.
//
// A run walks the receipts from the oldest on. For each page of them, it
//  1. finds the rows that they name, and that are due: older than the retention period, or without a time;
//  2. has the ledger prove the delivery of those rows, which gives each an action;
//  3. keeps those that another shard publishes too;
//  4. deletes the rows that remain, or drops their time partition once all of its rows have got this far.
//
// Several receipts can name one row, as after a replay, and a later one can change its action. What a run has
// to remember between pages may not fit in memory, and is in temporary tables.
//
// # Reading order
//
//	prune.go           the walk
//	age.go, rows.go    step 1
//	evidence.go        step 2: what the ledger says about a row
//	shards.go          step 3
//	delete.go          step 4, row by row, and archive.go
//	partition_list.go  step 1 for time partitions
//	partition_drop.go  step 4 for time partitions
//	keptcount.go       the count of the rows that had to stay
//	obsolete.go        the receipts whose rows are gone
//	schedule.go        the runs of start --retention
package prune

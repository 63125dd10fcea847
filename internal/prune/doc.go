// Package prune deletes or archives old rows of the outbox table, once or periodically.
//
// A row is the only copy from which a lost event can be recovered, so it is deleted only if
// the ledger of each outbox that would publish it can prove that it is safe to delete.
package prune

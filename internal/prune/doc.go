// Package prune deletes or archives old rows of the outbox table, once or periodically.
//
// A row is the only copy from which a lost event can be recovered, so it is deleted only if
// package reconcile can prove that it was delivered.
package prune

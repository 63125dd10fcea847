// Package check implements the check command, which finds what would stop, delay or lose events.
//
// [All] applies the rules of package rules, and adds the receipts, the standby servers, and advice
// about future risks. It also rehearses the statements of start and recover in a transaction that it rolls
// back. It changes neither server, and does not acquire the slot.
package check

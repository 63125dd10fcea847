// Package commands tests what an operator sees and runs: the commands, their verdicts and hints, the
// status page, the log and the metrics.
package commands

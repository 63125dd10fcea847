// Package inboxprom exports the statistics of an inbox consumer as Prometheus metrics.
//
//	prometheus.MustRegister(inboxprom.NewCollector(consumer))
//
// The package is separate from inbox, so that a program without Prometheus does not link its client library.
package inboxprom

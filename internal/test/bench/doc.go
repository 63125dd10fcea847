// Package bench holds the benchmarks behind make bench. They measure the built forwarder against
// real servers, and compare it with a minimal forwarder (package bareloop). Each figure is printed
// next to its target. A missed target fails only BenchmarkRecovery, History, Prune, Idle, Resume,
// Takeover and Status, because the other figures depend more on the machine.
// The benchmarks require Linux and PostgreSQL 15 or later.
//
// BenchmarkConditions takes rates from the first 1.5 seconds of a backlog. CPU times come only from
// runs that deliver the whole backlog, such as those of BenchmarkCPU.
//
// BenchmarkTakeover kills the leader with SIGKILL while 1,000 or 300,000 events are waiting. A second
// forwarder must publish its first event within 8 seconds. The leader has either been busy, or has
// been idle until the backlog arrived. Only in the second case does its successor search the table
// for rows that the slot may have missed.
//
// To run one benchmark, or one of its conditions:
//
//	make bench-forwarder BENCH=Receipts/idle
//
// To see what a change costs, name another build as the baseline. It gets a column of its own in the
// results for throughput, latency, idle statements and recover, and must have the same command line
// and state tables:
//
//	make bench-forwarder BENCH=Conditions BENCH_BASELINE=main
//
// These environment variables adjust the benchmarks:
//
//	BENCH_BASELINE  git revision of the baseline, or absolute path of its binary (default none)
//	BENCH_DISK      directory for the streams that are on disk (default /var/tmp)
//	BENCH_RUNS      runs per program and condition (default 5)
//	BENCH_SCALE     factor for row counts and the logical message; 0.01 makes a smoke test (default 1)
package bench

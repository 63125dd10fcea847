// Package bench holds the benchmarks behind make bench. They measure the built forwarder against
// real servers, and compare it with a minimal forwarder (package bareloop) or with an earlier build,
// the baseline. Each figure is printed next to its target. A missed target fails only
// BenchmarkRecovery, History, Prune, Idle and Resume, because the other figures depend more on the machine.
// The benchmarks require Linux and PostgreSQL 15 or later.
//
// To run one benchmark, or one of its conditions:
//
//	make bench-forwarder BENCH=Receipts/idle
//
// These environment variables adjust the benchmarks:
//
//	BENCH_BASELINE  git revision of the baseline, or absolute path of its binary (default be1f4d3)
//	BENCH_DISK      directory for streams with sync_interval: always (default /var/tmp)
//	BENCH_RUNS      runs per program and condition (default 5)
//	BENCH_SCALE     factor for row counts and the logical message; 0.01 makes a smoke test (default 1)
package bench

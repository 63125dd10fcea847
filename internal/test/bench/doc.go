// Package bench holds the benchmarks behind make bench. They measure the built forwarder against
// real servers, and compare it with a minimal forwarder (package bareloop) or with an earlier build,
// the baseline. Each figure is printed next to its target. A missed target does not fail a
// benchmark, because the figures depend on the machine. CPU and memory come from /proc, which
// requires Linux.
//
// To run one benchmark, or one of its conditions:
//
//	make bench-forwarder BENCH=Receipts/audit
//
// These environment variables adjust the benchmarks:
//
//	BENCH_BASELINE  git revision of the baseline, or absolute path of its binary (default be1f4d3)
//	BENCH_DISK      directory for streams with sync_interval: always (default /var/tmp)
//	BENCH_RUNS      runs per program and condition (default 5)
//	BENCH_SCALE     factor for row counts; 0.01 makes a smoke test (default 1)
package bench

// Package patroni tests switchovers and failovers of a Patroni cluster. The tests have the build tag ha,
// and run with make test-ha.
package patroni

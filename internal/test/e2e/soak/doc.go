// Package soak injects faults between a producer and a consumer for a long time, and looks for losses
// and leaks. The test has the build tag soak, and runs with make soak-chain.
package soak

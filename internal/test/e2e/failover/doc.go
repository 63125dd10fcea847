// Package failover tests changes of the leading forwarder and of the PostgreSQL server: takeovers,
// promotions, synchronous replication, restores and upgrades.
package failover

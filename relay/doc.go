// Package relay runs the forwarder inside a Go service. [Setup] and [Run] do what the commands
// outbox-cdc setup and outbox-cdc start do, with the same guarantees:
//
//	cfg := relay.Config{DatabaseURL: databaseURL, NATSURL: natsURL}
//
//	if err := relay.Setup(ctx, cfg); err != nil {
//		return err
//	}
//
//	return relay.Run(ctx, cfg)
//
// Every replica of a service may call both functions, at any time. One of them leads and publishes
// the events. The others stand by, and one takes over when the leader stops or fails.
//
// An event that cannot be published becomes a dead letter. It holds back the later events of its own
// aggregate until an operator retries or discards it.
//
// The package has no global state. It does not handle signals, listen on a port, exit the process or
// change settings of the Go runtime. Logs, metrics, traces and the status page go where [Config]
// says. One process may run the relays of several outboxes.
//
// The outbox-cdc program works with an embedded relay as with any other. Use it to inspect and repair
// an outbox, with commands such as status, verify and dead-letter.
package relay

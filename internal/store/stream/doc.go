// Package stream contains the uses of JetStream other than publishing:
//   - client.go connects, and login.go takes the login for that from the variables of the nats CLI.
//   - retry.go repeats a request during an election or a restart.
//   - stream.go creates and lists streams, and account.go reads what the account allows.
//   - reader.go and scan.go read stored messages back, and message.go interprets their headers.
//   - consumer.go says how far the consumers of a stream have got.
//
// It never modifies an existing stream or acknowledges a message. Each attempt at a request has the timeout
// and the errors of [sink.Client].
package stream

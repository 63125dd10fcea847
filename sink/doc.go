// Package sink encodes outbox events as NATS messages and publishes them to a JetStream stream in
// order.
//
// An [Encoder] turns a [decode.Event] into a [Message]. A [Publisher] sends messages in the fastest
// [Mode] that the stream allows. A [Client] is the underlying connection.
//
// # Ordering
//
// Within one call of [Publisher.Publish], the stream never stores a message after one that is
// missing, and a message counts as stored only if the stream acknowledged it. The publisher does
// not retry. After a failure the caller reads the end of the stream to learn what was stored, and
// continues from there.
//
// # Errors
//
//   - *[ConfigError]: the configuration is invalid.
//   - *[Error]: a connection attempt or request failed. [errors.Is] tells the kind.
//   - *[StreamError]: the stream is missing or unsuitable.
//   - *[PublishError]: the stream rejects messages, for example because it is full.
//   - *[Poison]: one event can never be published, but others can.
//   - [ErrResync]: the stream is not in the expected state.
//
// Errors do not contain passwords, tokens or payloads.
package sink

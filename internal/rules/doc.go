// Package rules has the rules by which every operation tells whether an outbox can work. Each finding
// comes with a fix, and says which operations it blocks. An operation asks for its view with [Findings.For].
//
// [Installation] applies them to a snapshot of the PostgreSQL catalog, and is cheap enough to be repeated
// while a forwarder runs. [Stream] does the same for the stream. Nothing here changes either server.
package rules

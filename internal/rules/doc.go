// Package rules has the rules by which every operation tells whether an outbox can work. Each finding
// comes with a fix, and says which operations it blocks. An operation asks for its view with
// [Findings.For]. Nothing here changes either server.
//
// A rule belongs here if setup, a forwarder or a repair applies it: wal_level is not logical, a
// column is missing, the stream has other subjects. A rule that only the check command reports
// belongs in package admin/check: clock skew, event IDs from a sequence, a stream without limits.
// That is why both packages have a server.go, a table.go and a stream.go.
//
// Read findings.go first, and then installation.go. [Installation] applies the rules to a snapshot
// of the PostgreSQL catalog, and is cheap enough to be repeated while a forwarder runs. The rules
// are in one file per subject:
//   - server.go, with serverhints.go, and standbys.go;
//   - schema.go, privileges.go and slot.go;
//   - table.go, with columns.go, occurredat.go and appendfunction.go;
//   - publication.go, with publicationhints.go;
//   - stream.go, where [Stream] is the counterpart of Installation for NATS, with streamsubjects.go;
//   - pollertable.go and newestrow.go, which also read rows of the table, and are not part of
//     Installation. preview.go renders such a row as a message.
//
// The stores know nothing of the command line, so their hints are worded here too. [Classify], in
// hint.go, adds the hint to their errors. damage.go and deadletter.go word the values that they return.
package rules

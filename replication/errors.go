package replication

import (
	"errors"

	"github.com/jackc/pgerrcode"
)

// ErrStreamEnded means that the server stopped streaming without an error, as it does at shutdown.
var ErrStreamEnded = errors.New("the server ended the replication stream")

// NoticeError is a warning that the server sent within the stream. [Stream.Receive] returns it in
// a [Frame], and the caller decides whether it is fatal.
type NoticeError struct {
	// Severity is not localized, for example "WARNING".
	Severity string
	SQLState string
	Message  string

	// SourceFile is the file of PostgreSQL's source code that raised the notice.
	SourceFile string
}

// SkipsPublication reports whether the server is skipping a missing publication, and with it the
// rows. PostgreSQL 18 gives no other sign of this data loss.
func (e *NoticeError) SkipsPublication() bool {
	// The SQLSTATE alone would also match a warning about synchronized_standby_slots.
	return e.SQLState == pgerrcode.ObjectNotInPrerequisiteState && e.SourceFile == "pgoutput.c"
}

// Error returns the severity, the SQLSTATE and the server's message.
func (e *NoticeError) Error() string {
	return e.Severity + " " + e.SQLState + ": " + e.Message
}

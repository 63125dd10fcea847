package inbox

import (
	"cmp"
	"errors"
	"fmt"
	"regexp"

	"github.com/nats-io/nats.go"
)

// permissionWatch detects that NATS has denied one of a consumer's requests or acks. The server drops
// such a message and reports that only to the connection, whose error handler belongs to the caller.
type permissionWatch struct {
	conn *nats.Conn

	// earlier is the error that the connection had before Run.
	earlier error

	// ours matches the consumer's subjects, because other code may share the connection.
	ours *regexp.Regexp
}

func newPermissionWatch(conn *nats.Conn, stream, durable string) *permissionWatch {
	// For the stream OUTBOX and the consumer billing, this matches a subject that ends in ".OUTBOX",
	// one that contains ".OUTBOX.billing", and a subscription to a reply subject.
	const pattern = `\.%s("|\.%s[."])|Subscription to "%s`

	inboxPrefix := cmp.Or(conn.Opts.InboxPrefix, nats.InboxPrefix)
	ours := fmt.Sprintf(pattern, regexp.QuoteMeta(stream), regexp.QuoteMeta(durable), regexp.QuoteMeta(inboxPrefix))

	return &permissionWatch{conn: conn, earlier: conn.LastError(), ours: regexp.MustCompile(ours)}
}

// check returns the server's complaint, which names the subject, or nil.
func (w *permissionWatch) check() error {
	err := w.conn.LastError()

	isNew := errors.Is(err, nats.ErrPermissionViolation) && !errors.Is(err, w.earlier)
	if isNew && w.ours.MatchString(err.Error()) {
		return fmt.Errorf("%w: allow this subject for the NATS user", err)
	}

	return nil
}

package slot

import (
	"context"
	"fmt"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/replication"
)

// session is an additional connection that decodes a slot. PostgreSQL drops a temporary slot when
// its session ends, and at any error in it.
type session struct {
	*pg.Conn

	// hasIgnoredPublication is set by the warning with which PostgreSQL 18 omits the rows of a publication
	// that it cannot find. Earlier versions fail.
	hasIgnoredPublication bool
}

// openSession connects to the same server as conn. The caller must release the session.
func openSession(ctx context.Context, conn *pg.Conn) (*session, error) {
	s := &session{}

	// An SQL_ASCII database may contain invalid UTF-8, which the server would refuse to decode for
	// a UTF-8 client.
	keepEncoding := func(connConfig *pgx.ConnConfig) error {
		if conn.PgConn().ParameterStatus("server_encoding") == "SQL_ASCII" {
			connConfig.RuntimeParams["client_encoding"] = "SQL_ASCII"
		}

		return nil
	}

	var err error
	if s.Conn, err = conn.Another(ctx, s.configure, keepEncoding); err != nil {
		return nil, err
	}

	return s, nil
}

func (s *session) configure(connConfig *pgx.ConnConfig) error {
	connConfig.OnNotice = func(_ *pgconn.PgConn, notice *pgconn.Notice) {
		warning := replication.NoticeError{SQLState: notice.Code, SourceFile: notice.File}
		if warning.SkipsPublication() {
			s.hasIgnoredPublication = true
		}
	}

	// The planner expects a handful of messages. A nested loop over a real backlog takes minutes.
	connConfig.RuntimeParams["enable_nestloop"] = "off"

	return nil
}

// temporaryName returns a slot name that no other session uses.
func (s *session) temporaryName() string {
	return fmt.Sprintf("outbox_cdc_%d", s.PgConn().PID())
}

// copySQL copies slot $1 to slot $2, which is temporary if $3 is true.
const copySQL = `SELECT pg_copy_logical_replication_slot($1::text::name, $2::text::name, $3::boolean)`

// copyTemporarily makes a copy of a slot that lasts as long as the session, and returns its name.
func (s *session) copyTemporarily(ctx context.Context, name string) (string, error) {
	if _, err := s.Exec(ctx, copySQL, name, s.temporaryName(), true); err != nil {
		return "", fmt.Errorf("copy slot %s: %w", name, err)
	}

	return s.temporaryName(), nil
}

// decodingResult explains the result of a statement that has decoded a slot.
func (s *session) decodingResult(outbox definition.Outbox, err error) error {
	if s.hasIgnoredPublication {
		return tooOldError(outbox, nil)
	}
	if err != nil {
		return fmt.Errorf("read slot %s: %w", outbox.Slot, classifyPeekError(outbox, err))
	}

	return nil
}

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

// decodingConn is a dedicated connection for decoding a replication slot, or a temporary copy of it,
// through SQL. A temporary slot cannot live on the caller's connection, because PostgreSQL drops it
// at any error in its session. Ending the session is also what removes the copy.
type decodingConn struct {
	*pg.Conn

	// hasIgnoredPublication is set by the warning with which PostgreSQL 18 omits the rows of a publication
	// that it cannot find. Earlier versions fail.
	hasIgnoredPublication bool
}

// openDecodingConn connects to the same server as conn. The caller must release the result.
func openDecodingConn(ctx context.Context, conn *pg.Conn) (*decodingConn, error) {
	dc := &decodingConn{}

	configure := func(connConfig *pgx.ConnConfig) error {
		connConfig.OnNotice = dc.handleNotice

		// The planner expects a handful of messages. A nested loop over a real backlog takes minutes.
		connConfig.RuntimeParams["enable_nestloop"] = "off"

		return nil
	}

	var err error
	if dc.Conn, err = conn.Another(ctx, configure); err != nil {
		return nil, err
	}

	return dc, nil
}

func (dc *decodingConn) handleNotice(_ *pgconn.PgConn, notice *pgconn.Notice) {
	warning := replication.NoticeError{SQLState: notice.Code, SourceFile: notice.File}
	if warning.SkipsPublication() {
		dc.hasIgnoredPublication = true
	}
}

// temporaryName returns a slot name that no other session uses.
func (dc *decodingConn) temporaryName() string {
	return fmt.Sprintf("outbox_cdc_%d", dc.PgConn().PID())
}

// copySQL copies slot $1 to slot $2, which is temporary if $3 is true.
const copySQL = `SELECT pg_copy_logical_replication_slot($1::text::name, $2::text::name, $3::boolean)`

// copyTemporarily makes a copy of a slot that lasts as long as the session, and returns its name.
func (dc *decodingConn) copyTemporarily(ctx context.Context, name string) (string, error) {
	if _, err := dc.Exec(ctx, copySQL, name, dc.temporaryName(), true); err != nil {
		return "", fmt.Errorf("copy slot %s: %w", name, err)
	}

	return dc.temporaryName(), nil
}

// decodingError classifies the error of a statement that has decoded a slot. Even if err is nil, it
// returns an error if the server has ignored the publication, because the result is then incomplete.
func (dc *decodingConn) decodingError(outbox definition.Outbox, err error) error {
	if dc.hasIgnoredPublication {
		return tooOldError(outbox, nil)
	}
	if err != nil {
		return fmt.Errorf("read slot %s: %w", outbox.Slot, classifyPeekError(outbox, err))
	}

	return nil
}

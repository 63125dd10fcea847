package replication

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/jackc/pgerrcode"
	"github.com/jackc/pglogrepl"
	"github.com/jackc/pgx/v5/pgproto3"

	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// StartOptions specifies what to stream.
type StartOptions struct {
	// Slot is the name of a logical slot that uses pgoutput. It is required.
	Slot string

	// Publication is the exact name of the publication, without quotes. It is required.
	Publication string

	// SenderTimeout is the session's wal_sender_timeout: the server disconnects, releasing the slot,
	// if it receives no status for this long. Zero disables the timeout.
	SenderTimeout time.Duration
}

// Server describes the server at the start of a stream.
type Server struct {
	// Address is the host:port on which the server accepted the connection, which differs from the
	// one that was dialed if there is a proxy in between. For a Unix socket, it is the dialed one.
	Address string

	// DialedAddress is the remote address of the connection.
	DialedAddress string

	// SystemID identifies the cluster. A primary and its physical standbys share it.
	SystemID string

	// Timeline is the current timeline, and History its history file. Timeline 1 has no history.
	Timeline uint32
	History  []byte

	// WALEndLSN is the position up to which the server had flushed WAL.
	WALEndLSN pglogrepl.LSN

	// ConfirmedLSN is the slot's confirmed_flush_lsn, at which the stream starts.
	ConfirmedLSN pglogrepl.LSN

	// WalsenderPID is the ID of the server process that sends the stream.
	WalsenderPID uint32
}

// Start acquires the slot and streams from its confirmed LSN, with pgoutput protocol version 1.
// The context applies only to this call.
//
// On success the Stream owns the connection, and only Close may still be called on c. If the server
// rejects the request, for example with SQLSTATE 55006 for a slot in use, c remains usable.
func (c *Conn) Start(ctx context.Context, opts StartOptions) (*Stream, error) {
	server, err := c.Identify(ctx, opts.Slot)
	if err != nil {
		return nil, err
	}

	if err := c.configureSender(ctx, opts.SenderTimeout); err != nil {
		return nil, err
	}

	if err := c.startReplication(ctx, opts, server.ConfirmedLSN); err != nil {
		return nil, fmt.Errorf("start replication on slot %q: %w", opts.Slot, err)
	}

	// A PgConn is not safe for concurrent use, but statuses must be sent while another goroutine
	// is blocked in Receive. The stream therefore uses the socket directly.
	hijacked, err := c.pgConn.Hijack()
	if err != nil {
		return nil, fmt.Errorf("take over replication connection: %w", err)
	}

	return &Stream{
		server:   server,
		conn:     hijacked.Conn,
		frontend: hijacked.Frontend,
		buffer:   c.buffer,
	}, nil
}

// Identify describes the server as [Conn.Start] would find it, without acquiring the slot. If the
// slot does not exist, ConfirmedLSN is zero.
func (c *Conn) Identify(ctx context.Context, slot string) (Server, error) {
	state, err := c.SlotState(ctx, slot)
	if err != nil {
		return Server{}, err
	}

	system, err := pglogrepl.IdentifySystem(ctx, c.pgConn)
	if pg.SQLState(err) == pgerrcode.SyntaxError {
		// The server has parsed the command as SQL, usually because a connection pooler has dropped the
		// replication parameter.
		return Server{}, pg.PoolerError(fmt.Errorf("identify system: not a replication connection: %w", err))
	}
	if err != nil {
		return Server{}, fmt.Errorf("identify system: %w", err)
	}

	walsenderPID, err := pg.BackendPID(ctx, c.pgConn)
	if err != nil {
		return Server{}, err
	}

	address, err := pg.ServerAddress(ctx, c.pgConn)
	if err != nil {
		return Server{}, err
	}

	server := Server{
		Address:       address,
		DialedAddress: c.pgConn.Conn().RemoteAddr().String(),
		SystemID:      system.SystemID,
		Timeline:      uint32(system.Timeline),
		WALEndLSN:     system.XLogPos,
		ConfirmedLSN:  state.ConfirmedLSN,
		WalsenderPID:  walsenderPID,
	}

	if system.Timeline > 1 {
		history, err := pglogrepl.TimelineHistory(ctx, c.pgConn, system.Timeline)
		if err != nil {
			return Server{}, fmt.Errorf("read history of timeline %d: %w", system.Timeline, err)
		}

		server.History = history.Content
	}

	return server, nil
}

// StartTime returns pg_postmaster_start_time(). It shows whether another connection has reached the same server.
func (c *Conn) StartTime(ctx context.Context) (time.Time, error) {
	return pg.StartTime(ctx, c.pgConn)
}

func (c *Conn) configureSender(ctx context.Context, timeout time.Duration) error {
	return c.exec(ctx, fmt.Sprintf("SET wal_sender_timeout = %d", timeout.Milliseconds()))
}

func (c *Conn) startReplication(ctx context.Context, opts StartOptions, startLSN pglogrepl.LSN) error {
	// The option is a string that contains identifiers, so it needs both kinds of quotes.
	publicationNames := pg.QuoteLiteral(pg.QuoteIdentifier(opts.Publication))
	options := pglogrepl.StartReplicationOptions{
		Mode:       pglogrepl.LogicalReplication,
		PluginArgs: []string{"proto_version '1'", "publication_names " + publicationNames},
	}

	err := pglogrepl.StartReplication(ctx, c.pgConn, pg.QuoteIdentifier(opts.Slot), startLSN, options)
	if pg.SQLState(err) != "" {
		return errors.Join(err, c.readUntilReady(ctx))
	}

	return err
}

// readUntilReady consumes the ReadyForQuery message that follows a server error. pglogrepl leaves it
// unread, and the next query would mistake it for its own response.
func (c *Conn) readUntilReady(ctx context.Context) error {
	for {
		msg, err := c.pgConn.ReceiveMessage(ctx)
		if err != nil {
			return fmt.Errorf("wait for ReadyForQuery: %w", err)
		}

		if _, ready := msg.(*pgproto3.ReadyForQuery); ready {
			return nil
		}
	}
}

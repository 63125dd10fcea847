package pg

import (
	"context"
	"errors"
	"fmt"
	"net"
	"sync/atomic"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
)

// ErrOtherServer means that a connection of a pinned [Pool] has found another primary than the pinned one.
var ErrOtherServer = errors.New("not the server that the replication connection has reached")

// errNotTried is the cause for a host that a connection leaves out on purpose.
var errNotTried = errors.New("not tried")

// Pin restricts the pool to one server until [Pool.Unpin], and closes the connections that the pool has. The
// server is identified by its [StartTime], because a proxy or a virtual IP address may lead to another one at any time.
//
// A leader needs this. If it read the slot of the former primary and the tables of the new one, it would
// take the rows that are missing on the new primary for deleted.
func (p *Pool) Pin(startedAt time.Time) {
	p.pinned.Store(&startedAt)
	p.Reset()
}

// Unpin lets new connections go to whichever server accepts writes.
func (p *Pool) Unpin() {
	p.pinned.Store(nil)
}

// requirePinned is the [Option] of all connections that the pool opens.
func (p *Pool) requirePinned(connConfig *pgx.ConnConfig) error {
	pinned := p.pinned.Load()
	if pinned == nil {
		return nil
	}

	acceptsWrites := connConfig.ValidateConnect
	dial := connConfig.DialFunc

	// The pinned server is the last good host, so another one is tried only after it has failed. If that one
	// is a primary, waiting for the remaining hosts would only delay the failover.
	var hasFoundOther atomic.Bool

	connConfig.DialFunc = func(ctx context.Context, network, address string) (net.Conn, error) {
		if hasFoundOther.Load() {
			return nil, errNotTried
		}

		return dial(ctx, network, address)
	}

	connConfig.ValidateConnect = func(ctx context.Context, conn *pgconn.PgConn) error {
		if acceptsWrites != nil {
			if err := acceptsWrites(ctx, conn); err != nil {
				return err
			}
		}

		startedAt, err := StartTime(ctx, conn)
		if err != nil {
			return err
		}
		if !startedAt.Equal(*pinned) {
			hasFoundOther.Store(true)

			return ErrOtherServer
		}

		return nil
	}

	return nil
}

// StartTime returns pg_postmaster_start_time(), which tells a server from any other, and from itself after a restart.
func StartTime(ctx context.Context, conn *pgconn.PgConn) (time.Time, error) {
	text, err := queryText(ctx, conn, "SELECT pg_catalog.pg_postmaster_start_time()")
	if err != nil {
		return time.Time{}, fmt.Errorf("read the server's start time: %w", err)
	}

	return time.Parse(time.DateTime+"-07", text)
}

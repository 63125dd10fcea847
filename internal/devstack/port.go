package devstack

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net"
	"strconv"
	"sync"
)

const loopback = "127.0.0.1"

// Ports are chosen below the ephemeral range. Otherwise an outgoing connection could take the port
// of a server while that restarts.
const (
	minPort = 10000
	maxPort = 32767
)

// reservations keeps a UDP socket open on each port that FreePort has returned. The socket acts as
// a lock across processes, and leaves the TCP port available.
var reservations sync.Map

// FreePort returns an unused TCP port on 127.0.0.1. It stays reserved until this process exits.
func FreePort(ctx context.Context) (int, error) {
	for {
		port := minPort + rand.IntN(maxPort-minPort)
		free := reserve(ctx, port) && !hasListener(ctx, port)

		if err := ctx.Err(); err != nil {
			return 0, fmt.Errorf("choose a port: %w", err)
		}
		if free {
			return port, nil
		}
	}
}

func reserve(ctx context.Context, port int) bool {
	socket, err := new(net.ListenConfig).ListenPacket(ctx, "udp4", Address(port))
	if err != nil {
		return false
	}

	reservations.Store(port, socket)

	return true
}

// hasListener probes by dialing, because a child process that is just starting could inherit a
// listening socket.
func hasListener(ctx context.Context, port int) bool {
	conn, err := new(net.Dialer).DialContext(ctx, "tcp4", Address(port))
	if err != nil {
		return false
	}

	_ = conn.Close() // Nothing was written.

	return true
}

// Address returns "127.0.0.1:port".
func Address(port int) string {
	return net.JoinHostPort(loopback, strconv.Itoa(port))
}

package devstack

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net"
	"strconv"
	"sync"
)

// The system gives ports from 32768 on to outgoing connections. A server that restarts could not have its port back.
const portLowest, portHighest = 10000, 32767

// reservations holds a UDP socket for each port that was given out. So no caller gets it again, in any process.
var reservations sync.Map

// FreePort returns a TCP port of 127.0.0.1 on which nobody listens. It stays reserved until this process ends.
func FreePort(ctx context.Context) (int, error) {
	for {
		port := portLowest + rand.IntN(portHighest-portLowest)
		if reservation, err := new(net.ListenConfig).ListenPacket(ctx, "udp4", Address(port)); err == nil {
			reservations.Store(port, reservation)
			// Dial, do not listen: a child process that is just starting could inherit the listener.
			conn, err := new(net.Dialer).DialContext(ctx, "tcp4", Address(port))
			if err != nil {
				return port, ctx.Err()
			}
			_ = conn.Close() // nothing was written
		}
		if err := ctx.Err(); err != nil {
			return 0, fmt.Errorf("choose a port: %w", err)
		}
	}
}

// Address returns "127.0.0.1:port".
func Address(port int) string { return net.JoinHostPort("127.0.0.1", strconv.Itoa(port)) }

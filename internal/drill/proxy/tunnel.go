package proxy

import (
	"bufio"
	"context"
	"fmt"
	"net"
	"strings"
)

// Dialer returns a dial function that tunnels through the proxy that [ListenUnix] started on
// socket. Each connection begins with a line that names its destination.
func Dialer(socket string) func(ctx context.Context, network, address string) (net.Conn, error) {
	return func(ctx context.Context, network, address string) (net.Conn, error) {
		conn, err := new(net.Dialer).DialContext(ctx, "unix", socket)
		if err != nil {
			return nil, err
		}

		if _, err := fmt.Fprintf(conn, "%s %s\n", network, address); err != nil {
			_ = conn.Close()
			return nil, err
		}

		return tunnel{Conn: conn, server: destination{network: network, address: address}}, nil
	}
}

// readDestination reads the line that Dialer sends.
func readDestination(client *bufio.Reader) (destination, error) {
	line, err := client.ReadString('\n')
	if err != nil {
		return destination{}, err
	}

	network, address, _ := strings.Cut(strings.TrimSpace(line), " ")

	return destination{network: network, address: address}, nil
}

// tunnel reports the server as its remote address, because pgx dials that address to cancel a
// statement.
type tunnel struct {
	net.Conn
	server destination
}

func (t tunnel) RemoteAddr() net.Addr { return t.server }

// destination implements net.Addr.
type destination struct {
	network string
	address string
}

func (d destination) Network() string { return d.network }
func (d destination) String() string  { return d.address }

package proxy

import (
	"bufio"
	"context"
	"errors"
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

		t := tunnel{Conn: conn, server: destination{network: network, address: address}}

		if _, err := fmt.Fprintf(t, "%s %s\n", network, address); err != nil {
			_ = conn.Close()
			return nil, err
		}

		return t, nil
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

func (t tunnel) Read(b []byte) (int, error) {
	n, err := t.Conn.Read(b)
	return n, t.nameServer(err)
}

func (t tunnel) Write(b []byte) (int, error) {
	n, err := t.Conn.Write(b)
	return n, t.nameServer(err)
}

// nameServer replaces the proxy's socket in a network error, where it would mean nothing to a user.
func (t tunnel) nameServer(err error) error {
	opErr, ok := errors.AsType[*net.OpError](err)
	if !ok {
		return err
	}

	return &net.OpError{Op: opErr.Op, Net: t.server.network, Addr: t.server, Err: opErr.Err}
}

// destination implements net.Addr.
type destination struct {
	network string
	address string
}

func (d destination) Network() string { return d.network }
func (d destination) String() string  { return d.address }

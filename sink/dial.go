package sink

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"sync/atomic"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
)

const (
	dialTimeout   = 5 * time.Second
	writeTimeout  = 10 * time.Second
	reconnectWait = 250 * time.Millisecond

	// A dead peer is detected after 10 to 15 seconds.
	pingInterval        = 5 * time.Second
	maxPingsOutstanding = 2
)

// Dial tries each server once, allowing 5 seconds each for the connection and the handshake. Once
// connected, the client reconnects until it is closed. The error is a *[ConfigError] or an *[Error].
func Dial(ctx context.Context, cfg ClientConfig) (*Client, error) {
	options, err := cfg.options()
	if err != nil {
		return nil, err
	}

	dialer := &dialer{dial: cfg.DialFunc}
	if dialer.dial == nil {
		dialer.dial = new(net.Dialer).DialContext
	}

	client := &Client{}

	options.CustomDialer = dialer
	options.Timeout = dialTimeout
	options.FlusherTimeout = writeTimeout
	options.PingInterval = pingInterval
	options.MaxPingsOut = maxPingsOutstanding
	options.MaxReconnect = -1
	options.ReconnectWait = reconnectWait
	options.AsyncErrorCB = client.recordAsyncError

	// A message buffered during a reconnect would overtake those lost with the old connection.
	options.ReconnectBufSize = -1

	// nats.go takes no context, so cancellation closes the socket of a pending handshake.
	stop := context.AfterFunc(ctx, dialer.closeLast)
	defer stop()

	client.nc, err = options.Connect()
	if err != nil {
		return nil, connectError(dialer.cause(err))
	}
	if err := ctx.Err(); err != nil {
		client.Close()
		return nil, connectError(err)
	}

	client.js, err = jetstream.NewWithAPIPrefix(client.nc, cfg.apiPrefix())
	if err != nil {
		client.Close()
		return nil, connectError(err)
	}

	return client, nil
}

func connectError(err error) error {
	certErr, isCertErr := errors.AsType[*tls.CertificateVerificationError](err)
	netErr, isNetErr := errors.AsType[*net.OpError](err)

	kind := ErrUnreachable

	switch {
	case errors.Is(err, nats.ErrAuthorization), errors.Is(err, nats.ErrAuthExpired):
		kind = ErrAuthorization

	case isCertErr:
		kind = ErrServerCertificate
		err = certErr

	case isNetErr && netErr.Op == "remote error":
		// This is how crypto/tls reports an alert from the peer.
		kind = ErrClientCertificate
		err = netErr

	case errors.Is(err, nats.ErrMaxConnectionsExceeded), errors.Is(err, nats.ErrMaxAccountConnectionsExceeded):
		kind = ErrConnectionLimit

	case errors.Is(err, io.EOF), isNetErr && netErr.Op == "read":
		kind = ErrHandshake
		err = fmt.Errorf("%w: %w", ErrHandshake, err)
	}

	return &Error{Op: "connect", Kind: kind, Err: err}
}

// dialer opens the network connections of one Client.
type dialer struct {
	dial     func(ctx context.Context, network, address string) (net.Conn, error)
	lastConn atomic.Pointer[net.Conn]
	lastErr  atomic.Pointer[error]
}

// Dial implements nats.CustomDialer.
func (d *dialer) Dial(network, address string) (net.Conn, error) {
	// If the handshake of a reconnect fails, nats.go leaves its socket to the garbage collector.
	d.closeLast()

	ctx, cancel := context.WithTimeout(context.Background(), dialTimeout)
	defer cancel()

	conn, err := d.dial(ctx, network, address)
	if err != nil {
		d.lastErr.Store(&err)
		return nil, err
	}

	d.lastConn.Store(&conn)

	return conn, nil
}

// closeLast closes the most recent connection. From another goroutine, that interrupts a handshake.
func (d *dialer) closeLast() {
	if conn := d.lastConn.Load(); conn != nil {
		_ = (*conn).Close()
	}
}

// cause replaces nats.go's "no servers available" with the last dial error, which has the address.
func (d *dialer) cause(err error) error {
	if lastErr := d.lastErr.Load(); lastErr != nil && errors.Is(err, nats.ErrNoServers) {
		return *lastErr
	}

	return err
}

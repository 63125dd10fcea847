package testenv

import (
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/dial"
)

// The directions of a Proxy.
const (
	ToServer = dial.ToServer
	ToClient = dial.ToClient
)

// Proxy is a network to one server that can fail.
type Proxy struct {
	*dial.Proxy
	tb testing.TB
}

// NewProxy starts a proxy to a server's host:port, for this test alone.
func NewProxy(tb testing.TB, server string) *Proxy {
	tb.Helper()
	proxy, err := dial.Listen("127.0.0.1:0", server)
	if err != nil {
		tb.Fatal(err)
	}
	tb.Cleanup(proxy.Close)
	return &Proxy{proxy, tb}
}

// URL returns a server's URL with the proxy's address in it.
func (p *Proxy) URL(serverURL string) string {
	p.tb.Helper()
	return WithAddress(p.tb, serverURL, p.Address())
}

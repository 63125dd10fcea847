package testenv

import (
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/proxy"
)

// The directions of a Proxy.
const (
	ToServer = proxy.ToServer
	ToClient = proxy.ToClient
)

// Proxy is a TCP proxy to one server that can inject network faults.
type Proxy struct {
	*proxy.Proxy
	tb testing.TB
}

// NewProxy starts a proxy to a server's host:port and closes it after the test.
func NewProxy(tb testing.TB, server string) *Proxy {
	tb.Helper()

	p, err := proxy.ListenTCP(server)
	if err != nil {
		tb.Fatal(err)
	}
	tb.Cleanup(p.Close)
	return &Proxy{Proxy: p, tb: tb}
}

// URL returns a server's URL with the proxy's address in it.
func (p *Proxy) URL(serverURL string) string {
	p.tb.Helper()
	return WithAddress(p.tb, serverURL, p.Address())
}

package proxy

import (
	"bufio"
	"fmt"
	"io"
	"net"
	"sync"
)

// Direction is a direction of traffic through a Proxy.
type Direction int

// The directions of traffic.
const (
	ToServer Direction = iota
	ToClient
)

// Proxy relays connections, and drops or stalls them on request. It is safe for concurrent use.
// Only Close blocks.
type Proxy struct {
	listener   net.Listener
	route      routeFunc
	goroutines sync.WaitGroup

	// mu guards the fields below and those of every link.
	mu      sync.Mutex
	changed *sync.Cond
	links   map[*link]bool

	// New connections are rejected while cut is set, and begin stalled in each Direction that is held.
	cut  bool
	held [2]bool
}

// routeFunc selects the server for a new client.
type routeFunc func(client *bufio.Reader) (destination, error)

// link is one relayed connection. Its arrays are indexed by Direction.
type link struct {
	conns  [2]net.Conn
	held   [2]bool
	closed bool
}

// ListenTCP starts a proxy on a free port of 127.0.0.1 that relays to server, given as host:port.
func ListenTCP(server string) (*Proxy, error) {
	return listen("tcp4", "127.0.0.1:0", func(*bufio.Reader) (destination, error) {
		return destination{network: "tcp", address: server}, nil
	})
}

// ListenUnix starts a proxy on a Unix socket. Clients must connect through [Dialer].
func ListenUnix(socket string) (*Proxy, error) {
	return listen("unix", socket, readDestination)
}

func listen(network, address string, route routeFunc) (*Proxy, error) {
	listener, err := net.Listen(network, address)
	if err != nil {
		return nil, fmt.Errorf("start proxy: %w", err)
	}

	p := &Proxy{listener: listener, route: route, links: map[*link]bool{}}
	p.changed = sync.NewCond(&p.mu)

	// One goroutine owns the listener, and one each direction of a link. Close waits for all.
	p.goroutines.Go(p.accept)

	return p, nil
}

// Address returns the address that the proxy listens on.
func (p *Proxy) Address() string {
	return p.listener.Addr().String()
}

// Drop closes all current connections and discards the data that they hold.
func (p *Proxy) Drop() {
	p.mu.Lock()
	defer p.mu.Unlock()

	for l := range p.links {
		p.closeLinkLocked(l)
	}
}

// Cut closes all current connections, and rejects new ones until Heal or Resume is called.
func (p *Proxy) Cut() {
	p.mu.Lock()
	p.cut = true
	p.mu.Unlock()

	p.Drop()
}

// Hold stalls traffic in the given directions, or in both if none is given. A close is stalled
// like data.
func (p *Proxy) Hold(directions ...Direction) {
	if len(directions) == 0 {
		directions = []Direction{ToServer, ToClient}
	}

	p.mu.Lock()
	defer p.mu.Unlock()

	for _, direction := range directions {
		p.held[direction] = true

		for l := range p.links {
			l.held[direction] = true
		}
	}
}

// Heal lets new connections through. Stalled ones remain stalled, as if their peer had lost power.
func (p *Proxy) Heal() {
	p.mu.Lock()
	defer p.mu.Unlock()

	p.cut = false
	p.held = [2]bool{}
}

// Resume lets all traffic through, including the data that was held.
func (p *Proxy) Resume() {
	p.Heal()

	p.mu.Lock()
	defer p.mu.Unlock()

	for l := range p.links {
		l.held = [2]bool{}
	}

	p.changed.Broadcast()
}

// Close closes the listener and all connections, and waits for the proxy's goroutines.
func (p *Proxy) Close() {
	_ = p.listener.Close()
	p.Cut()
	p.goroutines.Wait()
}

func (p *Proxy) accept() {
	for {
		client, err := p.listener.Accept()
		if err != nil {
			return
		}

		p.goroutines.Go(func() { p.serve(client) })
	}
}

// serve connects a client to its server. The client sees any failure as a closed connection.
func (p *Proxy) serve(client net.Conn) {
	l := &link{}
	defer p.closeLink(l)

	if !p.attach(l, ToClient, client) {
		return
	}

	fromClient := bufio.NewReader(client)
	target, err := p.route(fromClient)
	if err != nil {
		return
	}

	if !p.waitWhileHeld(l, ToServer) {
		return
	}

	server, err := new(net.Dialer).Dial(target.network, target.address)
	if err != nil {
		return
	}
	if !p.attach(l, ToServer, server) {
		return
	}

	p.goroutines.Go(func() { p.relay(l, ToClient, server) })
	p.relay(l, ToServer, fromClient)
}

// attach makes conn the receiver of one direction of a link. If the link has been cut, it closes
// conn and returns false.
func (p *Proxy) attach(l *link, direction Direction, conn net.Conn) bool {
	p.mu.Lock()
	defer p.mu.Unlock()

	if p.cut || l.closed {
		_ = conn.Close()
		return false
	}

	if !p.links[l] {
		p.links[l] = true
		l.held = p.held
	}

	l.conns[direction] = conn

	return true
}

func (p *Proxy) relay(l *link, direction Direction, from io.Reader) {
	defer p.closeLink(l)

	buffer := make([]byte, 32<<10)
	for {
		n, readErr := from.Read(buffer)
		if !p.waitWhileHeld(l, direction) {
			return
		}

		_, writeErr := l.conns[direction].Write(buffer[:n])
		if readErr != nil || writeErr != nil {
			return
		}
	}
}

// waitWhileHeld blocks while a direction is stalled, and reports whether the link is still open.
func (p *Proxy) waitWhileHeld(l *link, direction Direction) bool {
	p.mu.Lock()
	defer p.mu.Unlock()

	for l.held[direction] && !l.closed {
		p.changed.Wait()
	}

	return !l.closed
}

func (p *Proxy) closeLink(l *link) {
	p.mu.Lock()
	defer p.mu.Unlock()

	p.closeLinkLocked(l)
}

func (p *Proxy) closeLinkLocked(l *link) {
	l.closed = true
	delete(p.links, l)

	for _, conn := range l.conns {
		if conn != nil {
			_ = conn.Close()
		}
	}

	p.changed.Broadcast()
}

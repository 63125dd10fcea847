package pg

import (
	"context"
	"errors"
	"net"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
)

// route is the way by which a connection has reached its server.
type route struct {
	// address is one of [Config.Addresses], and resolved is the IP address of its host, or the directory of its
	// Unix socket.
	address  string
	resolved string

	socket net.Conn
}

// String returns the address, followed by the IP address if the host is a name.
func (r route) String() string {
	if host, _, _ := net.SplitHostPort(r.address); host == r.resolved {
		return r.address
	}

	return r.address + " (" + r.resolved + ")"
}

// follow makes another connection take the same route, even if the host name now resolves differently.
func (r route) follow(connConfig *pgx.ConnConfig) error {
	connConfig.LookupFunc = func(context.Context, string) ([]string, error) { return []string{r.resolved}, nil }

	return Host(r.address)(connConfig)
}

// routeRecorder finds out which route pgx has chosen for one connection, which pgx does not report.
type routeRecorder struct {
	// routes has the possible routes, without their sockets, by the address that pgx dials. pgx resolves all
	// hosts before it dials the first.
	routes map[string]route

	// last is the route of the latest attempt. A request to cancel a statement dials too, and may do so concurrently.
	last atomic.Pointer[route]

	// onDial, if not nil, is called after each attempt to dial.
	onDial func(route)
}

// recordRoute makes a connection with this configuration report to the result.
func recordRoute(connConfig *pgx.ConnConfig) *routeRecorder {
	recorder := &routeRecorder{routes: map[string]route{}}
	attempts := attemptsOf(connConfig)
	lookUp := connConfig.LookupFunc
	dial := connConfig.DialFunc

	// A Unix socket is not looked up.
	for _, attempt := range attempts {
		recorder.add(attempt, attempt.Host)
	}

	connConfig.LookupFunc = func(ctx context.Context, host string) ([]string, error) {
		ips, err := lookUp(ctx, host)

		for _, attempt := range attempts {
			if attempt.Host == host {
				recorder.add(attempt, ips...)
			}
		}

		return ips, err
	}

	connConfig.DialFunc = func(ctx context.Context, network, address string) (net.Conn, error) {
		socket, err := dial(ctx, network, address)

		taken := recorder.routes[address]
		taken.socket = socket
		recorder.last.Store(&taken)

		if recorder.onDial != nil {
			recorder.onDial(taken)
		}

		return socket, err
	}

	return recorder
}

func (r *routeRecorder) add(attempt *pgconn.FallbackConfig, resolved ...string) {
	for _, host := range resolved {
		_, dialed := pgconn.NetworkAddress(host, attempt.Port)
		r.routes[dialed] = route{address: addressOf(attempt), resolved: host}
	}
}

// current returns the route of the attempt that is in progress or has succeeded.
func (r *routeRecorder) current() route {
	return *r.last.Load()
}

// attemptsOf returns the attempts that pgx makes, in order. A host has several if TLS is optional.
func attemptsOf(connConfig *pgx.ConnConfig) []*pgconn.FallbackConfig {
	first := &pgconn.FallbackConfig{Host: connConfig.Host, Port: connConfig.Port, TLSConfig: connConfig.TLSConfig}

	return slices.Concat([]*pgconn.FallbackConfig{first}, connConfig.Fallbacks)
}

// setAttempts is the inverse of attemptsOf. There must be at least one attempt.
func setAttempts(connConfig *pgx.ConnConfig, attempts []*pgconn.FallbackConfig) {
	connConfig.Host = attempts[0].Host
	connConfig.Port = attempts[0].Port
	connConfig.TLSConfig = attempts[0].TLSConfig
	connConfig.Fallbacks = attempts[1:]
}

func addressOf(attempt *pgconn.FallbackConfig) string {
	return net.JoinHostPort(attempt.Host, strconv.Itoa(int(attempt.Port)))
}

// lastGoodHosts maps a list of hosts to the address of the one to try first. It belongs to the
// process, so that the pool, the replication connection and each repair benefit from what any of them has found.
var lastGoodHosts sync.Map

// preferLastGoodHost makes a connection begin with the host that has last accepted writes. After a failover,
// the first host of the list may not respond at all, which would delay every connection by the timeout.
//
// The host is forgotten as soon as a connection has to look for another one that accepts writes.
func preferLastGoodHost(connConfig *pgx.ConnConfig, routes *routeRecorder) {
	hosts := hostListKey(addresses(connConfig))

	var hasFound atomic.Bool

	if lastGood, isKnown := lastGoodHosts.Load(hosts); isKnown {
		isOther := func(attempt *pgconn.FallbackConfig) bool { return addressOf(attempt) != lastGood }
		isLastGood := func(attempt *pgconn.FallbackConfig) bool { return !isOther(attempt) }

		first := slices.DeleteFunc(attemptsOf(connConfig), isOther)
		rest := slices.DeleteFunc(attemptsOf(connConfig), isLastGood)
		setAttempts(connConfig, slices.Concat(first, rest))

		routes.onDial = func(taken route) {
			if taken.address != lastGood && !hasFound.Load() {
				lastGoodHosts.CompareAndDelete(hosts, lastGood)
			}
		}
	}

	acceptsWrites := connConfig.ValidateConnect

	connConfig.ValidateConnect = func(ctx context.Context, conn *pgconn.PgConn) error {
		err := acceptsWrites(ctx, conn)

		// A pinned pool rejects a new primary, which the next session is going to need.
		if err == nil || errors.Is(err, ErrOtherServer) {
			hasFound.Store(true)
			lastGoodHosts.Store(hosts, routes.current().address)
		}

		return err
	}
}

// avoidHost makes new connections begin with the host after one that has stopped responding.
func avoidHost(target Config, address string) {
	hosts := target.Addresses()
	if i := slices.Index(hosts, address); i >= 0 {
		lastGoodHosts.CompareAndSwap(hostListKey(hosts), address, hosts[(i+1)%len(hosts)])
	}
}

func hostListKey(addresses []string) string {
	return strings.Join(addresses, ",")
}

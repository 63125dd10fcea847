package pg

import (
	"context"
	"errors"
	"slices"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
)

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

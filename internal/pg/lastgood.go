package pg

import (
	"context"
	"slices"
	"strings"
	"sync"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
)

// lastGoodHosts maps a list of hosts to the address of the one that has last accepted writes. It belongs to the
// process, so that the pool, the replication connection and each repair benefit from what any of them has found.
var lastGoodHosts sync.Map

// preferLastGoodHost makes a connection begin with the host that has last accepted writes. After a failover,
// the first host of the list may not respond at all, which would delay every connection by the timeout.
//
// The host is forgotten as soon as a connection has to try another one.
func preferLastGoodHost(connConfig *pgx.ConnConfig, routes *routeRecorder) {
	hosts := strings.Join(addresses(connConfig), ",")

	if lastGood, isKnown := lastGoodHosts.Load(hosts); isKnown {
		isOther := func(attempt *pgconn.FallbackConfig) bool { return addressOf(attempt) != lastGood }
		isLastGood := func(attempt *pgconn.FallbackConfig) bool { return !isOther(attempt) }

		first := slices.DeleteFunc(attemptsOf(connConfig), isOther)
		rest := slices.DeleteFunc(attemptsOf(connConfig), isLastGood)
		setAttempts(connConfig, slices.Concat(first, rest))

		routes.onDial = func(taken route) {
			if taken.address != lastGood {
				lastGoodHosts.CompareAndDelete(hosts, lastGood)
			}
		}
	}

	acceptsWrites := connConfig.ValidateConnect

	connConfig.ValidateConnect = func(ctx context.Context, conn *pgconn.PgConn) error {
		if err := acceptsWrites(ctx, conn); err != nil {
			return err
		}

		lastGoodHosts.Store(hosts, routes.current().address)

		return nil
	}
}

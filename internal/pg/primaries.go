package pg

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgconn/ctxwatch"
)

const (
	// primaryReadTimeout is how long a host may take to say whether it is a primary.
	primaryReadTimeout = 2 * time.Second

	// primaryRereadDelay separates two readings. During a switchover, one reading can reach the former
	// primary just before it stops, and the new one just after its promotion.
	primaryRereadDelay = time.Second

	// primaryApplicationName differs from a forwarder's, so that the status does not list the connection.
	primaryApplicationName = "outbox-cdc-probe"
)

// RivalPrimaries returns the addresses of the servers that accept writes, if the connection string leads to more
// than one such server. Otherwise it returns nil. A server that has several addresses counts once, and a host that fails,
// or does not answer within two seconds, does not count. With a single host that has one IP address, it does not connect.
func RivalPrimaries(ctx context.Context, cfg Config) []string {
	parsed, err := cfg.parse()
	if err != nil {
		return nil
	}

	rivals := readRivals(ctx, cfg, resolveRoutes(ctx, parsed))
	if rivals == nil {
		return nil
	}

	select {
	case <-time.After(primaryRereadDelay):
	case <-ctx.Done():
		return nil
	}

	var names []string
	for _, rival := range readRivals(ctx, cfg, rivals) {
		names = append(names, rival.String())
	}

	return names
}

// resolveRoutes returns a route for each IP address of each host. It omits a host that cannot be resolved.
func resolveRoutes(ctx context.Context, connConfig *pgx.ConnConfig) (routes []route) {
	ctx, cancel := context.WithTimeout(ctx, primaryReadTimeout)
	defer cancel()

	for _, attempt := range attemptsOf(connConfig) {
		ips := []string{attempt.Host}
		if network, _ := pgconn.NetworkAddress(attempt.Host, attempt.Port); network != "unix" {
			ips, _ = connConfig.LookupFunc(ctx, attempt.Host)
		}

		for _, ip := range ips {
			if next := (route{address: addressOf(attempt), resolved: ip}); !slices.Contains(routes, next) {
				routes = append(routes, next)
			}
		}
	}

	return routes
}

// readRivals is one reading of [RivalPrimaries], which asks all hosts at the same time.
func readRivals(ctx context.Context, cfg Config, routes []route) []route {
	if len(routes) < 2 {
		return nil
	}

	ctx, cancel := context.WithTimeout(ctx, primaryReadTimeout)
	defer cancel()

	identities := make([]string, len(routes))

	// Each goroutine writes one element of identities.
	var readers sync.WaitGroup
	for i, r := range routes {
		readers.Go(func() { identities[i] = identifyPrimary(ctx, cfg, r) })
	}
	readers.Wait()

	var rivals []route

	for i, identity := range identities {
		if identity != "" && !slices.Contains(identities[:i], identity) {
			rivals = append(rivals, routes[i])
		}
	}

	if len(rivals) < 2 {
		return nil
	}

	return rivals
}

// identifyPrimarySQL includes the start time, because a promoted standby server keeps the system identifier.
const identifyPrimarySQL = `
	SELECT system_identifier || ' ' || pg_postmaster_start_time()
	FROM pg_control_system()
	WHERE NOT pg_is_in_recovery()`

// identifyPrimary returns the identity of the server at the end of a route, or "" if that is not known to be a primary.
func identifyPrimary(ctx context.Context, cfg Config, r route) string {
	conn, err := Connect(ctx, cfg, primaryApplicationName, r.follow, withoutCancelRequests)
	if err != nil {
		return ""
	}
	defer conn.Release(ctx)

	identity, _ := QueryValue[string](ctx, conn, "identify server", identifyPrimarySQL) // It is "" after an error.

	return identity
}

// withoutCancelRequests ends a statement as soon as its context does. A frozen server would not answer a cancel request either.
func withoutCancelRequests(connConfig *pgx.ConnConfig) error {
	connConfig.BuildContextWatcherHandler = func(conn *pgconn.PgConn) ctxwatch.Handler {
		return &pgconn.DeadlineContextWatcherHandler{Conn: conn.Conn()}
	}

	return nil
}

package pg_test

import (
	"bytes"
	"context"
	"fmt"
	"net"
	"strings"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
	"github.com/outbox-cdc/outbox-cdc/replication"
)

const ignoreStartupParameters = "ignore_startup_parameters = " +
	"intervalstyle, bytea_output, extra_float_digits, client_min_messages, default_transaction_read_only, " +
	"row_security, statement_timeout, lock_timeout, idle_in_transaction_session_timeout, idle_session_timeout, " +
	"tcp_keepalives_idle, tcp_keepalives_interval, tcp_keepalives_count, synchronous_commit, replication"

func TestPoolerIsRejectedBeforeAnySettingChanges(t *testing.T) {
	testenv.Slow(t)

	for name, settings := range map[string][]string{
		"rejects parameters": {"pool_mode = transaction"},
		"transaction mode":   {"pool_mode = transaction", ignoreStartupParameters},
		"session mode":       {"pool_mode = session", "server_reset_query =", ignoreStartupParameters},
	} {
		t.Run(name, func(t *testing.T) {
			// With one server connection, the next client inherits whatever we leave in the session.
			url := testenv.PgBouncer(t, testenv.Postgres(t).URL("postgres"), append(settings, "default_pool_size = 1")...)

			for kind, err := range connectEveryWay(t, pg.Config{URL: url}) {
				// A forwarder uses its pool only after a direct connection has succeeded.
				if kind == "pool" && err != nil {
					continue
				}

				if fault.ExitCode(err) != fault.ExitOperator {
					t.Errorf("%s: got %v, want an operator error", kind, err)
					continue
				}

				if got := fault.Classify(err); got.Code != fault.CodePooler || !strings.Contains(got.Hint, "directly") {
					t.Errorf("%s: got code %q and hint %q for %v", kind, got.Code, got.Hint, err)
				}
			}

			if got := testenv.Query(t, url, "SHOW search_path")[0]; got != `"$user", public` {
				t.Errorf("the next client has search_path %s", got)
			}
		})
	}
}

func TestProxiesAreNotPoolers(t *testing.T) {
	url := testenv.Postgres(t).URL("postgres")
	proxy := testenv.NewProxy(t, testenv.AddressOf(t, url))

	for name, cfg := range map[string]pg.Config{
		"TCP proxy":                 {URL: proxy.URL(url)},
		"proxy with own cancel key": {URL: url, DialFunc: dialWithOtherPID},
	} {
		for kind, err := range connectEveryWay(t, cfg) {
			if err != nil {
				t.Errorf("%s, %s: %v", name, kind, err)
			}
		}
	}
}

func TestWalsenderPIDIsTheServersOwn(t *testing.T) {
	url := testenv.Postgres(t).URL("postgres")
	name := testenv.UniqueName("proxied")

	conn, err := replication.Connect(t.Context(), replication.Config{URL: url, DialFunc: dialWithOtherPID}, name)
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()

	server, err := conn.Identify(t.Context(), "none")
	if err != nil {
		t.Fatal(err)
	}

	want := testenv.Query(t, url, "SELECT pid FROM pg_stat_activity WHERE application_name = $1", name)[0]
	if got := fmt.Sprint(server.WalsenderPID); got != want {
		t.Errorf("got process ID %s, want %s", got, want)
	}
}

func dialWithOtherPID(ctx context.Context, network, address string) (net.Conn, error) {
	conn, err := new(net.Dialer).DialContext(ctx, network, address)
	if err != nil {
		return nil, err
	}

	return otherPIDConn{conn}, nil
}

// otherPIDConn changes the process ID in the message BackendKeyData.
type otherPIDConn struct{ net.Conn }

func (c otherPIDConn) Read(buffer []byte) (int, error) {
	n, err := c.Conn.Read(buffer)

	if _, pid, found := bytes.Cut(buffer[:n], []byte("K\x00\x00\x00\x0c")); found && len(pid) > 0 {
		pid[0] = 0x7f
	}

	return n, err
}

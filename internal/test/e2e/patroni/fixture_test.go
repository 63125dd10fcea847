//go:build ha

package patroni

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"

	"go.yaml.in/yaml/v3"

	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// This file sets up a Patroni cluster with etcd and PgBouncer, and fails over between its nodes.

// failoverTimeout allows for the leader lock to expire, and for pg_rewind and a restart.
const failoverTimeout = 4 * testenv.Timeout

// patroniCluster is an outbox in a Patroni cluster of two nodes. Its URLs name both nodes.
type patroniCluster struct {
	*e2e.Outbox
	primary *patroniNode
	replica *patroniNode
}

// newPatroniCluster starts a cluster with the documented basic settings, and runs setup. Options are
// applied first, so they may create the table.
func newPatroniCluster(t *testing.T, options ...func(*e2e.Outbox)) *patroniCluster {
	t.Helper()

	testenv.Binary(t)
	etcd := startEtcd(t)

	c := &patroniCluster{
		Outbox:  &e2e.Outbox{TB: t, NATSURL: testenv.NATS(t).URL(), Table: "public.outbox"},
		primary: newPatroniNode(t, "db1", etcd),
		replica: newPatroniNode(t, "db2", etcd),
	}
	e2e.AsDocumented(c.Outbox)

	c.primary.start()
	c.primary.waitPromoted()
	testenv.Exec(t, c.primary.url("postgres"), "CREATE DATABASE app")
	c.replica.start()
	c.waitReplica()

	c.ForwarderNATSURL = c.NATSURL
	c.ForwarderDatabaseURL = fmt.Sprintf("postgres://postgres@%s,%s/app?sslmode=disable", c.primary.address, c.replica.address)
	c.DatabaseURL = c.ForwarderDatabaseURL + "&target_session_attrs=read-write"

	for _, option := range options {
		option(c.Outbox)
	}

	c.Run("setup").WaitExit(0, testenv.Timeout)
	c.UpdateStream(e2e.ShortWindow)

	return c
}

// startEtcd starts a single etcd member and returns its host:port.
func startEtcd(tb testing.TB) string {
	tb.Helper()

	address := e2e.FreeAddress(tb)
	peerURL := "http://" + e2e.FreeAddress(tb)

	etcd := testenv.Run(tb, "etcd",
		"--data-dir", tb.TempDir(),
		"--listen-client-urls", "http://"+address,
		"--advertise-client-urls", "http://"+address,
		"--listen-peer-urls", peerURL,
		"--initial-advertise-peer-urls", peerURL,
		"--initial-cluster", "default="+peerURL)
	etcd.WaitLine("ready to serve client requests", testenv.Timeout)

	return address
}

var fencedYAML = regexp.MustCompile("(?s)```yaml\n(.*?)```")

// documentedSettings returns the first YAML block after a heading in docs/guides/high-availability.md.
func documentedSettings(tb testing.TB, heading string) (settings map[string]any) {
	tb.Helper()

	page, err := os.ReadFile("../../../../docs/guides/high-availability.md")
	if err != nil {
		tb.Fatal(err)
	}

	_, section, _ := bytes.Cut(page, []byte("# "+heading+"\n"))
	block := fencedYAML.FindSubmatch(section)
	if block == nil {
		tb.Fatalf("docs/guides/high-availability.md has no settings under %q", heading)
	}

	if err := yaml.Unmarshal(block[1], &settings); err != nil {
		tb.Fatal(err)
	}

	return settings
}

// configure adds the settings that are documented under a heading to the dynamic configuration.
func (c *patroniCluster) configure(heading string) {
	c.TB.Helper()
	c.primary.mustRequest(http.MethodPatch, "/config", documentedSettings(c.TB, heading))
}

// startPooledLoad starts writers that reach the primary through a PgBouncer on each node.
func (c *patroniCluster) startPooledLoad() *e2e.Load {
	c.TB.Helper()

	// Before version 1.21, transaction pooling does not support prepared statements.
	const options = "sslmode=disable&target_session_attrs=read-write&connect_timeout=2&default_query_exec_mode=exec"

	pooled := *c.Outbox
	pooled.DatabaseURL = fmt.Sprintf("postgres://postgres@%s,%s/app?%s", c.primary.startPooler(), c.replica.startPooler(), options)

	return pooled.StartLoad(2)
}

// waitReplica waits until the replica has replayed the WAL written so far, and Patroni knows of it.
func (c *patroniCluster) waitReplica() {
	c.TB.Helper()

	markerLSN := e2e.EmitMarker(c.TB, c.primary.url("postgres"))
	c.replica.waitUntil("SELECT pg_last_wal_replay_lsn() >= $1::text::pg_lsn", markerLSN)
	c.replica.waitHealthy("/replica")
}

// waitSynchronous waits until commits depend on the replica, and Patroni would promote it.
func (c *patroniCluster) waitSynchronous() {
	c.TB.Helper()

	c.primary.waitUntil("SELECT current_setting('synchronous_standby_names') = $1", c.replica.name)
	c.replica.waitHealthy("/synchronous")
}

// WaitStatusUpdates waits until the primary has received several status updates from the forwarder.
func (c *patroniCluster) waitStatusUpdates() {
	c.TB.Helper()

	// Messages that are sent in quick succession count as one update.
	const repliedSQL = `
		SELECT reply_time > $1::text::timestamptz + interval '500 milliseconds'
		FROM pg_stat_replication
		JOIN pg_replication_slots ON active_pid = pid
		WHERE slot_name = $2`

	for range 3 {
		c.primary.waitUntil(repliedSQL, c.Value("SELECT now()"), c.Slot)
	}
}

// pendingCommit is a transaction whose commit is expected to wait for a synchronous standby.
type pendingCommit struct {
	tb   testing.TB
	sql  string
	done chan struct{}
	err  error // Valid once done is closed.
}

// startPendingCommit runs a transaction, and returns once its commit is in the primary's WAL.
func (c *patroniCluster) startPendingCommit(sql string) *pendingCommit {
	c.TB.Helper()

	const waitEventSQL = "SELECT wait_event FROM pg_stat_activity WHERE pid = $1"

	conn := c.Connect()
	pid := conn.PgConn().PID()
	commit := &pendingCommit{tb: c.TB, sql: sql, done: make(chan struct{})}

	// The end of the test cancels the statement, and the cleanup waits for the goroutine.
	go func() {
		defer close(commit.done)

		_, commit.err = conn.Exec(c.TB.Context(), sql)
	}()
	c.TB.Cleanup(func() { <-commit.done })

	testenv.Eventually(c.TB, testenv.Timeout, func() error {
		if commit.returned() || c.Value(waitEventSQL, pid) == "SyncRep" {
			return nil
		}

		return fmt.Errorf("%s has not reached its commit", sql)
	})

	return commit
}

func (p *pendingCommit) returned() bool {
	select {
	case <-p.done:
		return true
	default:
		return false
	}
}

func (p *pendingCommit) expectWaiting() {
	p.tb.Helper()

	if p.returned() {
		p.tb.Errorf("%s returned before a standby had its commit (error: %v)", p.sql, p.err)
	}
}

func (p *pendingCommit) waitAcknowledged() {
	p.tb.Helper()

	testenv.Eventually(p.tb, testenv.Timeout, func() error {
		if !p.returned() {
			return fmt.Errorf("%s is still waiting", p.sql)
		}

		return p.err
	})
}

// waitSlotCopied waits until Patroni has advanced the replica's slot to where the primary's is now.
func (c *patroniCluster) waitSlotCopied() {
	c.TB.Helper()

	const advancedSQL = "SELECT confirmed_flush_lsn >= $1::text::pg_lsn FROM pg_replication_slots WHERE slot_name = $2"

	c.replica.waitUntil(advancedSQL, c.Confirmed().String(), c.Slot)
}

// switchover swaps the roles of the nodes with a clean shutdown.
func (c *patroniCluster) switchover() {
	c.TB.Helper()

	// Patroni's response times out after two HA cycles, so only the outcome is checked.
	testenv.Eventually(c.TB, failoverTimeout, func() error {
		err := c.primary.request(http.MethodPost, "/switchover", map[string]any{"leader": c.primary.name, "candidate": c.replica.name})
		if c.replica.request(http.MethodGet, "/primary", nil) == nil {
			return nil
		}

		return errors.Join(errors.New("the replica is not promoted"), err)
	})

	c.primary, c.replica = c.replica, c.primary
	c.primary.waitPromoted()
	c.waitReplica()
}

// crash kills the primary, waits for the failover, and lets the node rejoin as a replica.
func (c *patroniCluster) crash() {
	c.TB.Helper()

	c.primary.kill(syscall.SIGKILL)
	c.failOver()
}

// failOver waits until the replica has replaced a killed primary, which then rejoins as a replica.
func (c *patroniCluster) failOver() {
	c.TB.Helper()

	c.primary, c.replica = c.replica, c.primary
	c.primary.waitPromoted()

	c.replica.link.Heal()
	c.replica.start()
	c.waitReplica()
}

// patroniNode is one Patroni process and the PostgreSQL server that it manages.
type patroniNode struct {
	tb      testing.TB
	name    string
	dir     string
	address string         // PostgreSQL's host:port.
	api     string         // The host:port of Patroni's REST API.
	link    *testenv.Proxy // Carries the other node's connections to this one.
	runAs   *syscall.Credential
	patroni *testenv.Program
}

const patroniConfig = `
scope: test
name: %[1]s
etcd3: {hosts: "%[2]s"}
restapi: {listen: "%[3]s", connect_address: "%[3]s"}
watchdog: {mode: "off"}
bootstrap:
  dcs: %[4]s
  initdb: [data-checksums, no-sync, {auth: trust}, {encoding: UTF8}, {locale: C}]
postgresql:
  listen: "%[5]s"
  connect_address: "%[6]s"
  bin_dir: "%[7]s"
  data_dir: "%[8]s/data"
  pgpass: "%[8]s/pgpass"
  authentication:
    superuser: {username: postgres}
    replication: {username: replicator}
  basebackup: [no-sync, {checkpoint: fast}]
  parameters: {unix_socket_directories: "", shared_buffers: 32MB, fsync: "off", wal_retrieve_retry_interval: 200ms}
`

func newPatroniNode(tb testing.TB, name, etcd string) *patroniNode {
	tb.Helper()

	// Patroni uses the same binaries and user as the other tests' servers.
	postgres := testenv.Postgres(tb).Command(tb.Context(), "postgres")

	n := &patroniNode{
		tb:      tb,
		name:    name,
		dir:     testenv.ReachableDir(tb),
		address: e2e.FreeAddress(tb),
		api:     e2e.FreeAddress(tb),
		runAs:   postgres.SysProcAttr.Credential,
	}
	n.link = testenv.NewProxy(tb, n.address)

	// The tests only shorten the timers, and allow the promotion of a replica with any lag.
	// Patroni requires ttl >= 20 and ttl >= loop_wait + 2 * retry_timeout.
	settings := documentedSettings(tb, "Patroni")
	settings["ttl"] = 20
	settings["loop_wait"] = 1
	settings["retry_timeout"] = 9
	settings["maximum_lag_on_failover"] = 1 << 30

	dcs, err := json.Marshal(settings)
	if err != nil {
		tb.Fatal(err)
	}

	config := fmt.Sprintf(patroniConfig, name, etcd, n.api, dcs, n.address, n.link.Address(), filepath.Dir(postgres.Path), n.dir)
	if err := os.WriteFile(filepath.Join(n.dir, "patroni.yml"), []byte(config), 0o644); err != nil {
		tb.Fatal(err)
	}

	if n.runAs != nil {
		if err := os.Chown(n.dir, int(n.runAs.Uid), int(n.runAs.Gid)); err != nil {
			tb.Fatal(err)
		}
	}

	return n
}

// start starts Patroni without waiting for it.
func (n *patroniNode) start() {
	n.tb.Helper()

	patroni := testenv.RunCommand(n.tb, testenv.Command{
		Path:  "patroni",
		Args:  []string{filepath.Join(n.dir, "patroni.yml")},
		Env:   []string{"HOME=" + n.dir, "LC_ALL=C"},
		RunAs: n.runAs,

		// The server inherits Patroni's output, so the program ends only when both have exited.
		WaitDelay: failoverTimeout,
	})
	n.patroni = patroni

	// An immediate shutdown releases the server's shared memory, which SIGKILL would leak.
	n.tb.Cleanup(func() {
		if n.patroni == patroni {
			n.kill(syscall.SIGQUIT)
		}
	})
}

// kill kills Patroni, sends the signal to the postmaster, and waits until all of the node's
// processes have exited.
//
// Patroni detaches the postmaster, which therefore outlives it. If Patroni is killed during a
// restart of the server, the postmaster may not even have started yet.
func (n *patroniNode) kill(signal syscall.Signal) {
	n.tb.Helper()

	_ = syscall.Kill(-n.patroni.PID(), syscall.SIGKILL) // Patroni may have exited already.

	testenv.Eventually(n.tb, testenv.Timeout, func() error {
		if n.patroni.Exited() {
			return nil
		}

		if pid := n.postmasterPID(); pid > 0 {
			_ = syscall.Kill(pid, signal) // It may have exited already.
		}

		return fmt.Errorf("the server of %s is still running", n.name)
	})
}

// postmasterPID returns the PID in postmaster.pid. It is zero while there is no such file, and
// negative in single-user mode.
func (n *patroniNode) postmasterPID() int {
	content, _ := os.ReadFile(filepath.Join(n.dir, "data", "postmaster.pid"))
	firstLine, _, _ := strings.Cut(string(content), "\n")
	pid, _ := strconv.Atoi(firstLine)

	return pid
}

// freezeWALReceiver suspends the node's WAL receiver, and returns the function that kills it. If it
// were resumed instead, it would flush the WAL that has accumulated in its socket buffer.
func (n *patroniNode) freezeWALReceiver() (kill func()) {
	n.tb.Helper()

	pids := testenv.Query(n.tb, n.url("postgres"), "SELECT pid FROM pg_stat_wal_receiver")
	if len(pids) == 0 {
		n.tb.Fatalf("%s has no WAL receiver", n.name)
	}

	pid, err := strconv.Atoi(pids[0])
	if err != nil {
		n.tb.Fatal(err)
	}

	if err := syscall.Kill(pid, syscall.SIGSTOP); err != nil {
		n.tb.Fatal(err)
	}

	kill = sync.OnceFunc(func() {
		if err := syscall.Kill(pid, syscall.SIGKILL); err != nil {
			n.tb.Errorf("kill the WAL receiver: %v", err)
		}
	})
	n.tb.Cleanup(kill)

	return kill
}

// startPooler starts a PgBouncer in front of this node, and returns its host:port.
func (n *patroniNode) startPooler() string {
	n.tb.Helper()

	pooledURL := testenv.PgBouncer(n.tb, n.url("app"),
		"pool_mode = transaction",
		"server_login_retry = 1",
		"query_wait_timeout = 2",
		"log_connections = 0",
		"log_disconnections = 0")

	return testenv.AddressOf(n.tb, pooledURL)
}

func (n *patroniNode) url(database string) string {
	return fmt.Sprintf("postgres://postgres@%s/%s?sslmode=disable", n.address, database)
}

// waitUntil waits until a query returns true on this node, which may be restarting.
func (n *patroniNode) waitUntil(sql string, args ...any) {
	n.tb.Helper()

	ctx := testenv.Context(n.tb, failoverTimeout)
	testenv.Eventually(n.tb, failoverTimeout, func() error {
		result, err := testenv.TryQuery(ctx, n.url("postgres"), sql, args...)
		if err == nil && !slices.Equal(result, []string{"t"}) {
			return fmt.Errorf("%s: %s %v returns %q", n.name, sql, args, result)
		}
		return err
	})
}

// waitPromoted waits until the node accepts writes. Patroni reports it as the primary before that.
func (n *patroniNode) waitPromoted() {
	n.tb.Helper()

	n.waitHealthy("/primary")
	n.waitUntil("SELECT NOT pg_is_in_recovery()")
}

// waitHealthy waits until one of Patroni's health checks succeeds.
func (n *patroniNode) waitHealthy(path string) {
	n.tb.Helper()
	testenv.Eventually(n.tb, failoverTimeout, func() error { return n.request(http.MethodGet, path, nil) })
}

func (n *patroniNode) mustRequest(method, path string, body map[string]any) {
	n.tb.Helper()

	if err := n.request(method, path, body); err != nil {
		n.tb.Fatal(err)
	}
}

// request calls Patroni's REST API. Any status other than 200 is an error.
func (n *patroniNode) request(method, path string, body map[string]any) error {
	var content []byte
	if body != nil {
		content, _ = json.Marshal(body) // It contains only strings, numbers, lists and maps.
	}

	req, err := http.NewRequestWithContext(testenv.Context(n.tb, failoverTimeout), method, "http://"+n.api+path, bytes.NewReader(content))
	if err != nil {
		return err
	}
	req.Close = true

	res, err := http.DefaultClient.Do(req)
	if err != nil {
		return err
	}
	defer res.Body.Close()

	text, err := io.ReadAll(res.Body)
	if err == nil && res.StatusCode != http.StatusOK {
		return fmt.Errorf("%s %s on %s: %s: %s", method, path, n.name, res.Status, text)
	}

	return err
}

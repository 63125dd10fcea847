package sink

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/devstack"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// dialStream connects and waits until testStream is available.
func dialStream(t *testing.T, cfg ClientConfig) (client *Client, status StreamStatus) {
	t.Helper()

	client, err := Dial(t.Context(), cfg)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(client.Close)

	testenv.Eventually(t, testenv.Timeout, func() error {
		status, err = client.LeaderStatus(t.Context(), testStream)
		return err
	})

	return client, status
}

func currentID(t *testing.T, server *testenv.NATSServer) string {
	t.Helper()

	return testenv.ConnectNATS(t, server.URL()).ConnectedServerId()
}

// expectServerID tolerates transient failures, but no other ID.
func expectServerID(t *testing.T, client *Client, status StreamStatus, want string) {
	t.Helper()

	var got string
	testenv.Eventually(t, testenv.Timeout, func() (err error) {
		got, err = client.StreamServerID(t.Context(), status)
		return err
	})

	expectText(t, "server ID", got, want)
}

// expectIDFollowsRestart restarts the stream's server while the client stays open.
func expectIDFollowsRestart(t *testing.T, client *Client, status StreamStatus, server *testenv.NATSServer) {
	t.Helper()

	expectServerID(t, client, status, currentID(t, server))

	server.Stop()
	testenv.Eventually(t, testenv.Timeout, func() error {
		id, err := client.StreamServerID(t.Context(), status)
		if err == nil && id == "" {
			t.Fatal("an outage was taken for a lasting condition")
		}
		if !errors.Is(err, errUnreachable) {
			return fmt.Errorf("got the ID %q, want errUnreachable: %w", id, err)
		}
		return nil
	})

	server.Start()
	expectServerID(t, client, status, currentID(t, server))
}

func TestConnectedServerIsIdentifiedWithoutRequests(t *testing.T) {
	t.Parallel()

	server := testenv.NATS(t)
	createStream(t, server.URL(), jetstream.StreamConfig{})
	client, status := dialStream(t, ClientConfig{URL: server.URL()})

	sent := client.nc.Stats().OutMsgs
	expectServerID(t, client, status, currentID(t, server))
	if got := client.nc.Stats().OutMsgs; got != sent {
		t.Errorf("sent %d messages, want none", got-sent)
	}

	expectIDFollowsRestart(t, client, status, server)
}

func TestAnotherClusterMemberIsIdentifiedByTrace(t *testing.T) {
	t.Parallel()

	const users = `
		no_auth_user: admin
		authorization { users: [
			{user: admin, password: pw}
			{user: tracer, password: pw, permissions: {publish: ["$JS.API.>", "outbox.>", "_INBOX.*.trace"]}}
			{user: plain, password: pw, permissions: {publish: ["$JS.API.>", "outbox.>"]}}
			{user: reader, password: pw, permissions: {publish: ["$JS.API.>", "_INBOX.*.trace"]}}
		]}`

	servers, url := testenv.NATSCluster(t, "", 3, users)
	stream := createStream(t, url, jetstream.StreamConfig{Subjects: []string{"foreign.>", "outbox.>"}})

	holder := servers[stream.CachedInfo().Cluster.Leader]
	other := servers["n1"]
	if other == holder {
		other = servers["n2"]
	}
	dialAs := func(user string) (*Client, StreamStatus) {
		return dialStream(t, ClientConfig{URL: strings.Replace(other.URL(), "//", "//"+user+":pw@", 1)})
	}

	subscriber := testenv.ConnectNATS(t, other.URL())
	received, err := subscriber.SubscribeSync("outbox.>")
	if err != nil {
		t.Fatal(err)
	}

	for user, want := range map[string]string{"tracer": currentID(t, holder), "plain": "", "reader": ""} {
		client, status := dialAs(user)
		expectServerID(t, client, status, want)

		// Neither a denied subject nor a denied trace is tried again.
		sent := client.nc.Stats().OutMsgs
		expectServerID(t, client, status, want)
		if got := client.nc.Stats().OutMsgs - sent; got != 1 {
			t.Errorf("%s sent %d messages, want 1", user, got)
		}

		if err := client.WrapError("read", errConnectionLost); errors.Is(err, errPermission) {
			t.Errorf("%s: a later failure is reported as %v", user, err)
		}
	}

	client, status := dialAs("tracer")
	expectIDFollowsRestart(t, client, status, holder)

	if _, status := dialAs("admin"); status.LastSequence != 0 {
		t.Errorf("the stream stored %d messages, want none", status.LastSequence)
	}
	if n, _, err := received.Pending(); err != nil || n != 0 {
		t.Errorf("a subscriber received %d messages, want none: %v", n, err)
	}
}

func TestNamesakeInAnotherDomainIsNotConfused(t *testing.T) {
	t.Parallel()

	port, err := devstack.FreePort(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	address := devstack.Address(port)

	inDomain := func(domain string) string {
		return fmt.Sprintf("server_name: nats\njetstream { store_dir: %q, domain: %s }", t.TempDir(), domain)
	}
	hub := testenv.NATS(t, inDomain("hub"), fmt.Sprintf(`leafnodes { listen: %q }`, address))
	leaf := testenv.NATS(t, inDomain("leaf"), fmt.Sprintf(`leafnodes { remotes: [{ url: "nats://%s" }] }`, address))

	createStream(t, hub.URL(), jetstream.StreamConfig{})
	client, status := dialStream(t, ClientConfig{URL: leaf.URL(), Domain: "hub"})

	expectServerID(t, client, status, currentID(t, hub))
}

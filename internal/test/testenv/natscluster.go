package testenv

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/devstack"
)

// NATSCluster starts servers named n1, n2 and so on, and waits until each can host a replica.
// It returns them by name, along with their comma-separated URLs.
func NATSCluster(tb testing.TB, version string, size int, config string) (map[string]*NATSServer, string) {
	tb.Helper()

	var addresses []string
	for range size {
		port, err := devstack.FreePort(tb.Context())
		if err != nil {
			tb.Fatal(err)
		}

		addresses = append(addresses, devstack.Address(port))
	}

	var urls []string
	servers := map[string]*NATSServer{}
	routes := "nats-route://" + strings.Join(addresses, ", nats-route://")
	for i, address := range addresses {
		name := fmt.Sprintf("n%d", i+1)
		member := fmt.Sprintf("server_name: %s\ncluster { name: test, listen: %q, routes: [%s] }", name, address, routes)
		servers[name] = NATSVersion(tb, version, member, config)
		urls = append(urls, servers[name].URL())
	}

	url := strings.Join(urls, ",")
	js := JetStream(tb, url)
	Eventually(tb, 4*Timeout, func() error {
		probe := jetstream.StreamConfig{Name: "READY", Replicas: size, MaxBytes: 1024}
		_, err := js.CreateStream(Context(tb, 3*time.Second), probe)
		return err
	})

	return servers, url
}

package devstack

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/nats-io/nats-server/v2/server"
)

const natsStartTimeout = 10 * time.Second

// NATS is an embedded nats-server with JetStream enabled.
type NATS struct {
	server *server.Server
	dir    *directory
}

// StartNATS starts a server and blocks until it accepts connections. Streams are stored in storeDir,
// or in a temporary directory if storeDir is empty. The caller must close the server.
func StartNATS(ctx context.Context, storeDir string) (*NATS, error) {
	port, err := FreePort(ctx)
	if err != nil {
		return nil, err
	}

	dir, err := openDirectory(storeDir, "outbox-cdc-nats-")
	if err != nil {
		return nil, err
	}

	embedded, err := server.NewServer(&server.Options{
		Host:      loopback,
		Port:      port,
		JetStream: true,
		StoreDir:  dir.path,
		NoSigs:    true,
	})
	if err != nil {
		return nil, errors.Join(fmt.Errorf("create nats-server: %w", err), dir.close())
	}

	n := &NATS{server: embedded, dir: dir}

	embedded.Start()
	if !embedded.ReadyForConnections(natsStartTimeout) {
		return nil, errors.Join(fmt.Errorf("nats-server was not ready after %s", natsStartTimeout), n.Close())
	}

	return n, nil
}

// URL returns the URL for clients.
func (n *NATS) URL() string {
	return n.server.ClientURL()
}

// Close stops the server and removes its directory if that is temporary.
func (n *NATS) Close() error {
	n.server.Shutdown()
	n.server.WaitForShutdown()

	return n.dir.close()
}

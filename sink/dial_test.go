package sink

import (
	"context"
	"errors"
	"net"
	"testing"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestFailedReconnectsLeaveNoSocketOpen(t *testing.T) {
	t.Parallel()

	natsURL := testenv.SharedNATS(t)
	proxy := testenv.NewProxy(t, testenv.AddressOf(t, natsURL))

	// The test needs only the first two connections, so a full channel must not block the client.
	dialed := make(chan net.Conn, 2)
	dial := func(ctx context.Context, network, address string) (net.Conn, error) {
		conn, err := new(net.Dialer).DialContext(ctx, network, address)
		if err == nil && len(dialed) < cap(dialed) {
			dialed <- conn
		}

		return conn, err
	}

	client, err := Dial(t.Context(), ClientConfig{URL: proxy.URL(natsURL), DialFunc: dial})
	if err != nil {
		t.Fatal(err)
	}
	defer client.Close()

	<-dialed

	// Like a load balancer without backends, the proxy now closes each connection that it accepts.
	proxy.Cut()
	failed := <-dialed

	testenv.Eventually(t, testenv.Timeout, func() error {
		if err := failed.SetWriteDeadline(time.Time{}); !errors.Is(err, net.ErrClosed) {
			return errors.New("the socket of a failed handshake is still open")
		}
		return nil
	})
}

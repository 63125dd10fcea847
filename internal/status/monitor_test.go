package status

import (
	"context"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/forwarder"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
)

// fakeServers is both the observer and the forwarder of a monitor.
type fakeServers struct {
	observer

	observations atomic.Int64
}

func (s *fakeServers) Observe(context.Context, Audience) Snapshot {
	s.observations.Add(1)

	return Snapshot{}
}

func (*fakeServers) Status() forwarder.Status    { return forwarder.Status{} }
func (*fakeServers) Changed() <-chan struct{}    { return nil }
func (*fakeServers) Review(forwarder.Inspection) {}
func (*fakeServers) SetProgress(ledger.Progress) {}

func TestRefreshReadsServersOncePerSecond(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		servers := &fakeServers{}
		monitor := &Monitor{observer: servers, forwarder: servers, refreshRequests: make(chan chan struct{})}

		go monitor.Run(t.Context())

		// Ten clients each send 100 requests per second for five seconds of fake time.
		var clients sync.WaitGroup
		for range 10 {
			clients.Go(func() {
				for range 500 {
					monitor.Refresh()
					<-time.After(10 * time.Millisecond)
				}
			})
		}
		clients.Wait()

		if n := servers.observations.Load(); n != 5 {
			t.Errorf("read the servers %d times in five seconds, want 5", n)
		}
	})
}

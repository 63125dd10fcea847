package status

import (
	"context"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/forwarder"
)

type countingReader struct {
	reads atomic.Int64
}

func (r *countingReader) readServers(context.Context, bool) Document {
	r.reads.Add(1)
	return Document{}
}

func (*countingReader) Close() {}

func TestRefreshReadsServersOncePerSecond(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		reader := &countingReader{}
		monitor := &Monitor{
			reader:          reader,
			forwarderStatus: func() forwarder.Status { return forwarder.Status{} },
			refreshRequests: make(chan chan struct{}),
		}

		go monitor.Run(t.Context())
		synctest.Wait()
		initialReads := reader.reads.Load()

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

		if reads := reader.reads.Load() - initialReads; reads != 5 {
			t.Errorf("read the servers %d times in five seconds, want 5", reads)
		}
	})
}

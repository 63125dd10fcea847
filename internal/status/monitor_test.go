package status

import (
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

func TestRefreshReadsServersOncePerSecond(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		monitor := &Monitor{refreshRequests: make(chan chan struct{})}
		defer close(monitor.refreshRequests)

		var observations atomic.Int64

		go func() {
			for done := range monitor.RefreshRequests() {
				observations.Add(1)
				close(done)
			}
		}()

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

		if n := observations.Load(); n != 5 {
			t.Errorf("read the servers %d times in five seconds, want 5", n)
		}
	})
}

package testenv

import (
	"bytes"
	"context"
	"net"
	"sync"
	"testing"
	"time"
)

// DelayProxy returns a URL that reaches a server with at least roundTrip of added latency. Like a
// long network path, the proxy keeps many packets in transit, so the delay does not limit
// throughput. It stops when the test ends.
func DelayProxy(tb testing.TB, serverURL string, roundTrip time.Duration) string {
	tb.Helper()
	listener, err := net.Listen("tcp4", "127.0.0.1:0")
	if err != nil {
		tb.Fatal(err)
	}
	serverAddress := AddressOf(tb, serverURL)

	// One goroutine accepts, and others carry each connection. The cleanup waits for all of them.
	var running sync.WaitGroup
	running.Go(func() {
		for {
			client, err := listener.Accept()
			if err != nil {
				return
			}
			server, err := net.Dial("tcp4", serverAddress)
			if err != nil {
				_ = client.Close() // This is how the client learns of the failure.
				continue
			}

			running.Go(func() { copyDelayed(tb.Context(), server, client, roundTrip/2) })
			running.Go(func() { copyDelayed(tb.Context(), client, server, roundTrip/2) })
		}
	})
	tb.Cleanup(func() {
		_ = listener.Close() // A listener has no data to lose.
		running.Wait()
	})

	return WithAddress(tb, serverURL, listener.Addr().String())
}

// copyDelayed copies from src to dst. When src or ctx ends it closes dst, which in turn ends the
// copy in the opposite direction.
func copyDelayed(ctx context.Context, dst, src net.Conn, delay time.Duration) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	context.AfterFunc(ctx, func() { _ = dst.Close() })

	type packet struct {
		data []byte
		due  time.Time
	}
	inTransit := make(chan packet, 4096)

	// This goroutine owns reading from src. The loop below waits for it.
	go func() {
		defer close(inTransit)
		buffer := make([]byte, 64<<10)
		for {
			n, err := src.Read(buffer)
			if err != nil {
				return
			}
			inTransit <- packet{data: bytes.Clone(buffer[:n]), due: time.Now().Add(delay)}
		}
	}()

	for p := range inTransit {
		if wait := time.Until(p.due); wait > 0 {
			<-time.After(wait)
		}
		_, _ = dst.Write(p.data) // The opposite direction notices a broken connection.
	}
}

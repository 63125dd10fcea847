package stream_test

import (
	"sync/atomic"
	"testing"

	"github.com/nats-io/nats.go"

	"github.com/outbox-cdc/outbox-cdc/internal/store/stream"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

func TestCreateStreamSurvivesALostResponse(t *testing.T) {
	ctx := testenv.Context(t, testenv.Timeout)
	url := testenv.NATS(t).URL()

	// The domain is a subscriber that passes each request on to the server, and drops the first response.
	relay := testenv.ConnectNATS(t, url)

	var responses atomic.Int32

	_, err := relay.Subscribe("$JS.lossy.API.STREAM.CREATE.EVENTS", func(request *nats.Msg) {
		response, err := relay.RequestWithContext(ctx, "$JS.API.STREAM.CREATE.EVENTS", request.Data)
		if err == nil && responses.Add(1) > 1 {
			_ = request.Respond(response.Data) // The client then times out.
		}
	})
	if err != nil {
		t.Fatal(err)
	}
	if err := relay.Flush(); err != nil {
		t.Fatal(err)
	}

	client, err := stream.Dial(ctx, sink.ClientConfig{URL: url, Domain: "lossy"})
	if err != nil {
		t.Fatal(err)
	}
	defer client.Close()

	if err := client.CreateStream(ctx, stream.Spec{Name: "EVENTS", Subjects: []string{"events"}}); err != nil {
		t.Fatal(err)
	}

	if got := responses.Load(); got != 2 {
		t.Errorf("the server has responded %d times, want 2", got)
	}
}

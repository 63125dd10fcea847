package inbox

import (
	"encoding/json"
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/wire"
)

// pullRequest is the body of a request to $JS.API.CONSUMER.MSG.NEXT. The response consists of up to
// Batch messages and, if there are fewer, a status that says how many are omitted.
//
// jetstream.Consumer.Fetch is not used, because it stops reading at that status. If the request has a
// byte limit, a replicated consumer sends the status before the messages that are still waiting for a
// quorum, so Fetch drops most of them. See loopAndGatherMsgs and nextWaiting in consumer.go of
// nats-server 2.15.
type pullRequest struct {
	Batch    int           `json:"batch"`
	MaxBytes int           `json:"max_bytes,omitempty"`
	Expires  time.Duration `json:"expires"`
	Group    string        `json:"group,omitempty"`
	PinID    string        `json:"id,omitempty"`
}

const (
	// pendingMessagesHeader is the part of the requested batch that will not be sent.
	pendingMessagesHeader = "Nats-Pending-Messages"

	// statusWrongPin means that the consumer's priority group is pinned to another client.
	statusWrongPin = "423"

	// responseGrace is how long a response may take after its request has expired.
	responseGrace = time.Second
)

// send makes a pull request and calls receive for each message of the response. It returns
// [jetstream.ErrPinIDMismatch] if another process is pinned, and [nats.ErrTimeout] if the response
// is missing or incomplete. A request that merely finds no messages succeeds.
func (s *source) send(request pullRequest, receive func(*nats.Msg) error) error {
	body, err := json.Marshal(request)
	if err != nil {
		return err
	}

	conn := s.js.Conn()
	responses := make(chan *nats.Msg, request.Batch+1)

	subscription, err := conn.ChanSubscribe(conn.NewInbox(), responses)
	if err != nil {
		return err
	}
	defer subscription.Unsubscribe() //nolint:errcheck // It fails only if the connection is closed.

	if err := conn.PublishRequest(s.pullSubject(), subscription.Subject, body); err != nil {
		return err
	}

	return readResponse(conn, request, responses, receive)
}

// readResponse reads until each requested message has either arrived or been reported as omitted.
func readResponse(conn *nats.Conn, request pullRequest, responses <-chan *nats.Msg, receive func(*nats.Msg) error) error {
	for remaining := request.Batch; remaining > 0; {
		var msg *nats.Msg

		select {
		case msg = <-responses:
		case <-time.After(request.Expires + responseGrace):
			// If this process was stopped, the timer fires before the connection has read the response. Giving up
			// would abandon its messages until their ack wait has passed.
			if conn.FlushTimeout(responseGrace) == nil && len(responses) > 0 {
				continue
			}

			return nats.ErrTimeout
		}

		// Unlike a message of the stream, a status has no subject for an acknowledgement.
		if isStatus := msg.Reply == ""; isStatus {
			unsent, err := parseStatus(msg.Header)
			if err != nil {
				return err
			}

			remaining -= unsent
			continue
		}

		if err := receive(msg); err != nil {
			return err
		}
		remaining--
	}

	return nil
}

// parseStatus returns how many of the requested messages the response omits, or the reason why the
// request has failed.
func parseStatus(header nats.Header) (unsent int, err error) {
	status := header.Get(wire.HeaderStatus)
	if status == statusWrongPin {
		return 0, jetstream.ErrPinIDMismatch
	}

	unsent, err = strconv.Atoi(header.Get(pendingMessagesHeader))
	if err != nil {
		reason := strings.TrimSpace(status + " " + header.Get(wire.HeaderDescription))
		return 0, fmt.Errorf("NATS responded with status %s", reason)
	}

	return unsent, nil
}

func (s *source) pullSubject() string {
	prefix := jetstream.DefaultAPIPrefix

	switch options := s.js.Options(); {
	case options.Domain != "":
		prefix = "$JS." + options.Domain + ".API"
	case options.APIPrefix != "":
		prefix = options.APIPrefix
	}

	return strings.TrimSuffix(prefix, ".") + ".CONSUMER.MSG.NEXT." + s.cfg.Stream + "." + s.durable
}

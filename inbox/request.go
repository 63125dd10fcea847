package inbox

import (
	"encoding/json"
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
)

// This file makes pull requests without jetstream.Consumer.Fetch, which stops reading at the status
// that ends a response. If the request has a byte limit, a replicated consumer sends that status
// before the messages that are still waiting for a quorum, so Fetch drops most of them. See
// loopAndGatherMsgs and nextWaiting in consumer.go of nats-server 2.15.

const (
	statusHeader      = "Status"
	descriptionHeader = "Description"

	// pendingMessagesHeader is the part of the requested batch that will not be sent.
	pendingMessagesHeader = "Nats-Pending-Messages"

	statusWrongPin = "423"

	// responseGrace is how long a response may take after its request has expired.
	responseGrace = time.Second
)

// pullRequest is the body of a request to $JS.API.CONSUMER.MSG.NEXT.
type pullRequest struct {
	Batch    int           `json:"batch"`
	MaxBytes int           `json:"max_bytes,omitempty"`
	Expires  time.Duration `json:"expires"`
	Group    string        `json:"group,omitempty"`
	PinID    string        `json:"id,omitempty"`
}

// send makes a pull request and calls receive for each message of the response. It returns
// [jetstream.ErrPinIDMismatch] if another process is pinned, and [nats.ErrTimeout] if the response
// is missing or incomplete. A request that merely finds no messages succeeds.
func (c *Consumer) send(request pullRequest, receive func(*nats.Msg) error) error {
	body, err := json.Marshal(request)
	if err != nil {
		return err
	}

	conn := c.js.Conn()
	responses := make(chan *nats.Msg, request.Batch+1)

	subscription, err := conn.ChanSubscribe(conn.NewInbox(), responses)
	if err != nil {
		return err
	}
	defer subscription.Unsubscribe() //nolint:errcheck // It fails only if the connection is closed.

	if err := conn.PublishRequest(c.pullSubject(), subscription.Subject, body); err != nil {
		return err
	}

	return readResponse(conn, request, responses, receive)
}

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
	status := header.Get(statusHeader)
	if status == statusWrongPin {
		return 0, jetstream.ErrPinIDMismatch
	}

	unsent, err = strconv.Atoi(header.Get(pendingMessagesHeader))
	if err != nil {
		reason := strings.TrimSpace(status + " " + header.Get(descriptionHeader))
		return 0, fmt.Errorf("NATS responded with status %s", reason)
	}

	return unsent, nil
}

func (c *Consumer) pullSubject() string {
	prefix := jetstream.DefaultAPIPrefix

	switch options := c.js.Options(); {
	case options.Domain != "":
		prefix = "$JS." + options.Domain + ".API"
	case options.APIPrefix != "":
		prefix = options.APIPrefix
	}

	return strings.TrimSuffix(prefix, ".") + ".CONSUMER.MSG.NEXT." + c.cfg.Stream + "." + c.durable
}

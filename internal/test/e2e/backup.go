package e2e

import (
	"encoding/json"
	"errors"
	"fmt"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// backupResponse has the fields of the responses to STREAM.SNAPSHOT and STREAM.RESTORE.
type backupResponse struct {
	Error          *jetstream.APIError
	Config, State  json.RawMessage
	DeliverSubject string `json:"deliver_subject"`
}

// BackUpStream does what "nats stream backup" does. The function that it returns deletes the stream, and restores
// the backup in its place.
func (o *Outbox) BackUpStream() (restore func()) {
	o.TB.Helper()

	js := testenv.JetStream(o.TB, o.NATSURL)

	request := func(subject string, body []byte) (response backupResponse) {
		var (
			reply *nats.Msg
			err   error
		)

		// In a cluster, the subject for the chunks may not be known to this server yet.
		testenv.Eventually(o.TB, testenv.Timeout, func() error {
			if reply, err = js.Conn().Request(subject, body, testenv.Timeout); errors.Is(err, nats.ErrNoResponders) {
				return err
			}

			return nil
		})

		if err == nil && len(reply.Data) > 0 {
			err = json.Unmarshal(reply.Data, &response)
		}
		if err != nil || response.Error != nil {
			o.TB.Fatalf("%s: %v, %v", subject, err, response.Error)
		}

		return response
	}

	var (
		backup backupResponse
		chunks [][]byte
	)

	// A cluster aborts a backup if a consumer does not respond, such as a temporary one that is being deleted.
	testenv.Eventually(o.TB, testenv.Timeout, func() error {
		sub, err := js.Conn().SubscribeSync(nats.NewInbox())
		if err != nil {
			return err
		}

		backup = request("$JS.API.STREAM.SNAPSHOT."+o.Stream, fmt.Appendf(nil, `{"deliver_subject": %q}`, sub.Subject))
		chunks, err = receiveChunks(sub)

		return err
	})

	return func() {
		testenv.DeleteStream(o.TB, js, o.Stream)

		target := request("$JS.API.STREAM.RESTORE."+o.Stream, fmt.Appendf(nil, `{"config": %s, "state": %s}`, backup.Config, backup.State))
		for _, chunk := range chunks {
			request(target.DeliverSubject, chunk)
		}
	}
}

// receiveChunks returns the chunks of a backup, including the empty one that ends it. It returns an error if the
// server has aborted the backup.
func receiveChunks(sub *nats.Subscription) (chunks [][]byte, err error) {
	for {
		chunk, err := sub.NextMsg(testenv.Timeout)
		if err == nil && chunk.Reply != "" {
			err = chunk.Respond(nil)
		}
		if err != nil {
			return nil, err
		}

		if status := chunk.Header.Get("Status"); status != "" && status != "204" {
			return nil, fmt.Errorf("the backup has ended with status %s: %s", status, chunk.Header.Get("Description"))
		}

		chunks = append(chunks, chunk.Data)
		if len(chunk.Data) == 0 {
			return chunks, nil
		}
	}
}

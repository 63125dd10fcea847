package e2e

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// jsonString returns a JSON string of n characters.
func jsonString(n int) string { return `"` + strings.Repeat("x", n) + `"` }

func TestPoisonBecomesADeadLetter(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	for name, topic := range map[string]func(o *outbox) string{
		"subject outside the stream": func(o *outbox) string { return "elsewhere." + o.stream },
		"invalid subject":            func(o *outbox) string { return o.stream + ".a b" },
		"system subject":             func(*outbox) string { return "$SYS.REQ" },
		"subject too long":           func(o *outbox) string { return o.stream + "." + strings.Repeat("x", 1024) },
		"message too large":          func(*outbox) string { return "" },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			o := newOutbox(t, testenv.SharedNATS(t))
			o.updateStream(func(cfg *jetstream.StreamConfig) { cfg.MaxMsgSize = 4096 })
			f := o.startStreaming()

			payload := "2"
			if topic(o) == "" {
				payload = jsonString(5000)
			}

			first := o.insertEvent("a", "1")
			bad := o.insertEvent("a", payload, topic(o))
			last := o.insertEvent("b", "3")

			o.expectDeadLetters(bad)
			o.expectStored(first, last)
			o.waitConfirmed()
			f.waitReady()
		})
	}
}

// The size limit is lifted after the dead letters are recorded. Even so, only an explicit retry may
// publish those events.
func TestCrashesNeverDuplicateADeadLetter(t *testing.T) {
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	o.updateStream(func(cfg *jetstream.StreamConfig) {
		shortWindow(cfg)
		cfg.MaxMsgSize = 2048
	})

	var good, bad []string
	for i := range 60 {
		if i%5 == 0 {
			bad = append(bad, o.insertEvent(fmt.Sprint("large", i), jsonString(3000)))
		} else {
			good = append(good, o.insertEvent("a", "1"))
		}
	}

	for n := range 3 {
		f := o.startStreaming()
		testenv.Eventually(t, testenv.Timeout, func() error {
			if letters := len(o.query("SELECT 1 FROM " + deadLetterTable)); letters < 3*(n+1) {
				return fmt.Errorf("%d dead letters", letters)
			}
			return nil
		})

		f.Kill()
	}

	o.updateStream(func(cfg *jetstream.StreamConfig) { cfg.MaxMsgSize = -1 })
	recorded := len(o.query("SELECT 1 FROM " + deadLetterTable))
	o.startStreaming()
	o.waitConfirmed()

	o.expectDeadLetters(bad[:recorded]...)
	want := slices.DeleteFunc(o.rows(), func(id string) bool { return slices.Contains(bad[:recorded], id) })
	o.expectStored(want...)

	o.run("dead-letter", "retry", "--all").WaitExit(0, testenv.Timeout)
	o.waitStored(len(good) + len(bad))
	o.expectDeadLetters()

	retried := o.published()[len(want):]
	for i, m := range retried {
		if m.Header.Get("Outbox-Event-Id") != bad[i] || m.Header.Get("Outbox-Republished") != "retry" {
			t.Errorf("message %d: %v, want a retry of %s", m.Sequence, m.Header, bad[i])
		}
	}
}

package delivery

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// jsonString returns a JSON string of n characters.
func jsonString(n int) string { return `"` + strings.Repeat("x", n) + `"` }

func TestPoisonBecomesADeadLetter(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	for name, topic := range map[string]func(o *e2e.Outbox) string{
		"subject outside the stream": func(o *e2e.Outbox) string { return "elsewhere." + o.Stream },
		"invalid subject":            func(o *e2e.Outbox) string { return o.Stream + ".a b" },
		"system subject":             func(*e2e.Outbox) string { return "$SYS.REQ" },
		"subject too long":           func(o *e2e.Outbox) string { return o.Stream + "." + strings.Repeat("x", 1024) },
		"message too large":          func(*e2e.Outbox) string { return "" },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			o := e2e.NewOutbox(t, testenv.SharedNATS(t))
			o.UpdateStream(func(cfg *jetstream.StreamConfig) { cfg.MaxMsgSize = 4096 })
			f := o.StartStreaming()

			payload := "2"
			if topic(o) == "" {
				payload = jsonString(5000)
			}

			first := o.InsertEvent("a", "1")
			bad := o.InsertEvent("a", payload, topic(o))
			last := o.InsertEvent("b", "3")

			o.ExpectDeadLetters(bad)
			o.ExpectStored(first, last)
			o.WaitConfirmed()
			f.WaitReady()
		})
	}
}

// The size limit is lifted after the dead letters are recorded. Even so, only an explicit retry may
// publish those events.
func TestCrashesNeverDuplicateADeadLetter(t *testing.T) {
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.UpdateStream(func(cfg *jetstream.StreamConfig) {
		e2e.ShortWindow(cfg)
		cfg.MaxMsgSize = 2048
	})

	var good, bad []string
	for i := range 60 {
		if i%5 == 0 {
			bad = append(bad, o.InsertEvent(fmt.Sprint("large", i), jsonString(3000)))
		} else {
			good = append(good, o.InsertEvent("a", "1"))
		}
	}

	for n := range 3 {
		f := o.StartStreaming()
		testenv.Eventually(t, testenv.Timeout, func() error {
			if letters := len(o.Query("SELECT 1 FROM " + e2e.DeadLetterTable)); letters < 3*(n+1) {
				return fmt.Errorf("%d dead letters", letters)
			}
			return nil
		})

		f.Kill()
	}

	o.UpdateStream(func(cfg *jetstream.StreamConfig) { cfg.MaxMsgSize = -1 })
	recorded := len(o.Query("SELECT 1 FROM " + e2e.DeadLetterTable))
	o.StartStreaming()
	o.WaitConfirmed()

	o.ExpectDeadLetters(bad[:recorded]...)
	want := slices.DeleteFunc(o.Rows(), func(id string) bool { return slices.Contains(bad[:recorded], id) })
	o.ExpectStored(want...)

	o.Run("dead-letter", "retry", "--all").WaitExit(0, testenv.Timeout)
	o.WaitStored(len(good) + len(bad))
	o.ExpectDeadLetters()

	retried := o.Published()[len(want):]
	for i, m := range retried {
		if m.Header.Get("Outbox-Event-Id") != bad[i] || m.Header.Get("Outbox-Republished") != "retry" {
			t.Errorf("message %d: %v, want a retry of %s", m.Sequence, m.Header, bad[i])
		}
	}
}

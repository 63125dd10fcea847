package repair

import (
	"fmt"
	"reflect"
	"regexp"
	"testing"
	"time"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// deleteStream deletes the stream, and returns the configuration that it had.
func deleteStream(o *e2e.Outbox) jetstream.StreamConfig {
	o.TB.Helper()

	js := testenv.JetStream(o.TB, o.NATSURL)
	cfg := o.StreamConfig(js)
	testenv.DeleteStream(o.TB, js, o.Stream)

	return cfg
}

func expectStreamConfig(o *e2e.Outbox, want jetstream.StreamConfig) {
	o.TB.Helper()

	if got := o.StreamConfig(testenv.JetStream(o.TB, o.NATSURL)); !reflect.DeepEqual(got, want) {
		o.TB.Errorf("the stream has the configuration\n%+v, want\n%+v", got, want)
	}
}

func TestRecoverCreatesTheStreamAsLastSeen(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	for _, witness := range []string{"setup", "recover", "leader"} {
		t.Run(witness, func(t *testing.T) {
			t.Parallel()

			o := e2e.NewOutbox(t, testenv.SharedNATS(t))
			f := o.StartStreaming()
			o.Insert("a", 5)
			o.DeliverAll()

			if witness != "leader" {
				f.Stop()
			}

			o.UpdateStream(func(cfg *jetstream.StreamConfig) {
				cfg.Description = "edited"
				cfg.MaxAge = 400*24*time.Hour + 1
				cfg.Compression = jetstream.S2Compression
				cfg.Metadata["team"] = "payments"
				cfg.Sources = []*jetstream.StreamSource{{Name: "OTHER"}}
			})

			if witness == "leader" {
				testenv.Eventually(t, testenv.Timeout, func() error {
					if got := o.Value("SELECT concat(stream_config ->> 'description') FROM outbox_cdc.outbox_source"); got != "edited" {
						return fmt.Errorf("the recorded description is %q", got)
					}

					return nil
				})
				f.Stop()
			} else {
				o.Succeed(witness)
			}

			want := deleteStream(o)
			want.Sources = nil

			o.ExpectRecover(e2e.Recovered{Queued: 5}, "--dry-run")
			o.WaitVerdict("stream-missing", e2e.ExitOperator)

			e2e.ExpectContains(t, o.ExpectBare("recover", "--slot", o.Slot), "consumers of the old stream are gone", "sources", "no forwarder is running")
			expectStreamConfig(o, want)

			o.Start()
			o.ExpectAll()
		})
	}
}

func TestDeletedStreamIsNotLoggedAsAnOutage(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	f := o.StartStreaming()
	o.Insert("a", 5)
	o.DeliverAll()

	deleteStream(o)
	o.Insert("b", 5)
	f.WaitFailed()
	e2e.ExpectNoOutput(t, f.Program, regexp.MustCompile("nats-unreachable|stream-rolled-back"))

	e2e.ExpectContains(t, o.ExpectBare("recover", "--slot", o.Slot), "next: outbox-cdc wait")
	o.ExpectAll()
}

func TestRunbookMissingStream(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	p := e2e.NewProductionOutbox(t)
	p.StartStreaming()
	p.StartStandby()
	p.Insert("a", 5)
	p.DeliverAll()

	want := deleteStream(p.Outbox)
	p.Insert("b", 5)

	for _, args := range [][]string{{"status"}, {"check"}, {"verify"}, {"wait", "--timeout", "1s"}} {
		run := p.Run(args...)
		e2e.ExpectError(t, run, e2e.ExitOperator, "does not exist", "outbox-cdc recover")
		e2e.ExpectNoOutput(t, run, regexp.MustCompile("outbox-cdc setup|allow this user"))
	}

	e2e.ExpectError(t, p.Run("recover"), e2e.ExitOperator, "may not create", "NATS administrator")

	p.Succeed("recover", "--dry-run")
	p.Runbook("guides/troubleshooting", "The stream was deleted").Rest()
	expectStreamConfig(p.Outbox, want)
	p.ExpectAll()

	// The alternatives of the runbook begin with a setup, for which the same logins suffice.
	deleteStream(p.Outbox)
	p.ForwarderNATSURL = p.NATSURL
	p.ExpectBare("setup", "--no-slot", "--replicas", "1")
	expectStreamConfig(p.Outbox, want)
}

func TestStreamMovesToASmallerCluster(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.UpdateStream(func(cfg *jetstream.StreamConfig) { cfg.MaxAge = time.Hour })
	o.Succeed("setup")
	o.DeliverAndStop("a", 5)

	want := deleteStream(o)

	// A setting that neither nats.go nor this server knows.
	o.Exec(`UPDATE outbox_cdc.outbox_source SET stream_config = stream_config || '{"future": true}'`)
	e2e.ExpectError(t, o.Run("recover"), e2e.ExitOperator, "create stream", "nats stream add")
	o.ExpectOutput(`"future": true`, "recover", "--dry-run")

	o.Exec(`UPDATE outbox_cdc.outbox_source SET stream_config = stream_config - 'future' || '{"num_replicas": 3}'`)
	e2e.ExpectError(t, o.Run("recover"), e2e.ExitOperator, "replicas", "outbox-cdc setup .*--replicas 1")

	o.Succeed("setup", "--no-slot", "--replicas", "1")
	expectStreamConfig(o, want)
	o.ExpectRecover(e2e.Recovered{Queued: 5})
}

func TestForwarderStartedOnALostStreamWaits(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	remove := func(o *e2e.Outbox) { deleteStream(o) }
	recreate := func(o *e2e.Outbox) { o.RecreateStream(e2e.ShortWindow) }

	for name, c := range map[string]struct {
		damage func(*e2e.Outbox)
		flags  []string
	}{
		"missing":            {damage: remove},
		"missing with setup": {damage: remove, flags: []string{"--setup"}},
		"recreated":          {damage: recreate},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			o := e2e.NewOutbox(t, testenv.SharedNATS(t))
			o.DeliverAndStop("old", 5)
			c.damage(o)
			o.Insert("new", 5)

			f := o.Start(c.flags...)
			f.WaitLine(`"hint":"outbox-cdc recover.*"state":"failed"`, testenv.Timeout)

			repair := o.Run("recover")
			repair.WaitExit(e2e.ExitOK, testenv.Timeout)
			e2e.ExpectNoOutput(t, repair, regexp.MustCompile("no forwarder"))

			o.Succeed("status")
			o.ExpectAll()
		})
	}
}

func TestSealedStreamIsReplacedLikeADeletedOne(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	f := o.StartWithEvents(3)

	o.UpdateStream(func(cfg *jetstream.StreamConfig) { cfg.Sealed = true })
	o.Insert("later", 2)

	hint := fmt.Sprintf("nats stream backup %[1]s %[1]s.backup && nats stream rm %[1]s && outbox-cdc recover --slot %s", o.Stream, o.Slot)

	for _, args := range [][]string{{"recover"}, {"recover", "--dry-run"}, {"status"}, {"check"}} {
		e2e.ExpectError(t, o.Run(args...), e2e.ExitOperator, "is sealed", hint)
	}

	f.WaitLine("nats stream rm "+o.Stream, testenv.Timeout)

	deleteStream(o)
	o.Succeed("recover")
	o.DeliverAll()
	o.ExpectAll()
}

func TestRecoverFailsWhileTheStreamRejectsMessages(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	f := o.StartWithEvents(3)

	o.UpdateStream(e2e.RejectAfter(3))
	o.Insert("later", 2)
	f.WaitState("retrying")
	e2e.ExpectError(t, o.Run("recover"), e2e.ExitFailed, "the stream is full", "--max-msgs")

	o.UpdateStream(e2e.RejectAfter(-1))
	o.Succeed("recover")
	o.ExpectAll()

	o.UpdateStream(func(cfg *jetstream.StreamConfig) { cfg.NoAck = true })
	e2e.ExpectError(t, o.Run("recover"), e2e.ExitOperator, "does not acknowledge", "nats stream edit "+o.Stream+" --ack")

	o.UpdateStream(func(cfg *jetstream.StreamConfig) { cfg.NoAck = false })
	o.Succeed("recover")
}

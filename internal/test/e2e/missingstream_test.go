package e2e

import (
	"fmt"
	"reflect"
	"regexp"
	"testing"
	"time"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// deleteStream deletes the stream, and returns the configuration that it had.
func (o *outbox) deleteStream() jetstream.StreamConfig {
	o.tb.Helper()

	js := testenv.JetStream(o.tb, o.natsURL)
	cfg := o.streamConfig(js)
	testenv.DeleteStream(o.tb, js, o.stream)

	return cfg
}

func (o *outbox) expectStreamConfig(want jetstream.StreamConfig) {
	o.tb.Helper()

	if got := o.streamConfig(testenv.JetStream(o.tb, o.natsURL)); !reflect.DeepEqual(got, want) {
		o.tb.Errorf("the stream has the configuration\n%+v, want\n%+v", got, want)
	}
}

func TestRecoverCreatesTheStreamAsLastSeen(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	for _, witness := range []string{"setup", "recover", "leader"} {
		t.Run(witness, func(t *testing.T) {
			t.Parallel()

			o := newOutbox(t, testenv.SharedNATS(t))
			f := o.startStreaming()
			o.insert("a", 5)
			o.deliverAll()

			if witness != "leader" {
				f.stop()
			}

			o.updateStream(func(cfg *jetstream.StreamConfig) {
				cfg.Description = "edited"
				cfg.MaxAge = 400*24*time.Hour + 1
				cfg.Compression = jetstream.S2Compression
				cfg.Metadata["team"] = "payments"
				cfg.Sources = []*jetstream.StreamSource{{Name: "OTHER"}}
			})

			if witness == "leader" {
				testenv.Eventually(t, testenv.Timeout, func() error {
					if got := o.value("SELECT concat(stream_config ->> 'description') FROM outbox_cdc.outbox_source"); got != "edited" {
						return fmt.Errorf("the recorded description is %q", got)
					}

					return nil
				})
				f.stop()
			} else {
				o.succeed(witness)
			}

			want := o.deleteStream()
			want.Sources = nil

			o.expectRecover(recovered{Queued: 5}, "--dry-run")
			o.waitVerdict("stream-missing", exitOperator)

			expectContains(t, o.expectBare("recover", "--slot", o.slot), "consumers of the old stream are gone", "sources", "no forwarder is running")
			o.expectStreamConfig(want)

			o.start()
			o.expectAll()
		})
	}
}

func TestDeletedStreamIsNotLoggedAsAnOutage(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	f := o.startStreaming()
	o.insert("a", 5)
	o.deliverAll()

	o.deleteStream()
	o.insert("b", 5)
	f.waitFailed()
	expectNoOutput(t, f.Program, regexp.MustCompile("nats-unreachable|stream-rolled-back"))

	expectContains(t, o.expectBare("recover", "--slot", o.slot), "next: outbox-cdc wait")
	o.expectAll()
}

func TestRunbookMissingStream(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	p := newProductionOutbox(t)
	p.startStreaming()
	p.startStandby()
	p.insert("a", 5)
	p.deliverAll()

	want := p.deleteStream()
	p.insert("b", 5)

	for _, args := range [][]string{{"status"}, {"check"}, {"verify"}, {"wait", "--timeout", "1s"}} {
		run := p.run(args...)
		expectError(t, run, exitOperator, "does not exist", "outbox-cdc recover")
		expectNoOutput(t, run, regexp.MustCompile("outbox-cdc setup|allow this user"))
	}

	expectError(t, p.run("recover"), exitOperator, "may not create", "NATS administrator")

	p.succeed("recover", "--dry-run")
	p.runbook("guides/troubleshooting", "The stream was deleted").rest()
	p.expectStreamConfig(want)
	p.expectAll()

	// The alternatives of the runbook begin with a setup, for which the same logins suffice.
	p.deleteStream()
	p.forwarderNATSURL = p.natsURL
	p.expectBare("setup", "--no-slot", "--replicas", "1")
	p.expectStreamConfig(want)
}

func TestStreamMovesToASmallerCluster(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	o.updateStream(func(cfg *jetstream.StreamConfig) { cfg.MaxAge = time.Hour })
	o.succeed("setup")
	o.deliverAndStop("a", 5)

	want := o.deleteStream()

	// A setting that neither nats.go nor this server knows.
	o.exec(`UPDATE outbox_cdc.outbox_source SET stream_config = stream_config || '{"future": true}'`)
	expectError(t, o.run("recover"), exitOperator, "create stream", "nats stream add")
	o.expectOutput(`"future": true`, "recover", "--dry-run")

	o.exec(`UPDATE outbox_cdc.outbox_source SET stream_config = stream_config - 'future' || '{"num_replicas": 3}'`)
	expectError(t, o.run("recover"), exitOperator, "replicas", "outbox-cdc setup .*--replicas 1")

	o.succeed("setup", "--no-slot", "--replicas", "1")
	o.expectStreamConfig(want)
	o.expectRecover(recovered{Queued: 5})
}

func TestForwarderStartedOnALostStreamWaits(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	remove := func(o *outbox) { o.deleteStream() }
	recreate := func(o *outbox) { o.recreateStream(shortWindow) }

	for name, c := range map[string]struct {
		damage func(*outbox)
		flags  []string
	}{
		"missing":            {damage: remove},
		"missing with setup": {damage: remove, flags: []string{"--setup"}},
		"recreated":          {damage: recreate},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			o := newOutbox(t, testenv.SharedNATS(t))
			o.deliverAndStop("old", 5)
			c.damage(o)
			o.insert("new", 5)

			f := o.start(c.flags...)
			f.WaitLine(`"hint":"outbox-cdc recover.*"state":"failed"`, testenv.Timeout)

			repair := o.run("recover")
			repair.WaitExit(exitOK, testenv.Timeout)
			expectNoOutput(t, repair, regexp.MustCompile("no forwarder"))

			o.succeed("status")
			o.expectAll()
		})
	}
}

func TestSealedStreamIsReplacedLikeADeletedOne(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	f := o.startWithEvents(3)

	o.updateStream(func(cfg *jetstream.StreamConfig) { cfg.Sealed = true })
	o.insert("later", 2)

	hint := fmt.Sprintf("nats stream backup %[1]s %[1]s.backup && nats stream rm %[1]s && outbox-cdc recover --slot %s", o.stream, o.slot)

	for _, args := range [][]string{{"recover"}, {"recover", "--dry-run"}, {"status"}, {"check"}} {
		expectError(t, o.run(args...), exitOperator, "is sealed", hint)
	}

	f.WaitLine("nats stream rm "+o.stream, testenv.Timeout)

	o.deleteStream()
	o.succeed("recover")
	o.deliverAll()
	o.expectAll()
}

func TestRecoverFailsWhileTheStreamRejectsMessages(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	f := o.startWithEvents(3)

	o.updateStream(rejectAfter(3))
	o.insert("later", 2)
	f.waitState("retrying")
	expectError(t, o.run("recover"), exitFailed, "the stream is full", "--max-msgs")

	o.updateStream(rejectAfter(-1))
	o.succeed("recover")
	o.expectAll()

	o.updateStream(func(cfg *jetstream.StreamConfig) { cfg.NoAck = true })
	expectError(t, o.run("recover"), exitOperator, "does not acknowledge", "nats stream edit "+o.stream+" --ack")

	o.updateStream(func(cfg *jetstream.StreamConfig) { cfg.NoAck = false })
	o.succeed("recover")
}

package e2e

import (
	"debug/buildinfo"
	"fmt"
	"path/filepath"
	"runtime/debug"
	"slices"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func binaryHasRaceDetector(tb testing.TB) bool {
	tb.Helper()

	info, err := buildinfo.ReadFile(testenv.Binary(tb))
	if err != nil {
		tb.Fatal(err)
	}

	return slices.Contains(info.Settings, debug.BuildSetting{Key: "-race", Value: "true"})
}

func TestHugeRowsFitTheShippedMemoryLimit(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	for name, c := range map[string]struct{ payloadType, payload, copied string }{
		"jsonb":        {"jsonb", "to_jsonb(repeat(repeat('x', 1000), 100000))", "0"},
		"bytea":        {"bytea", "convert_to(repeat(repeat('x', 1000), 100000), 'UTF8')", "0"},
		"largest copy": {"text", "repeat(repeat('x', 1000), 33000)", "3"},
	} {
		t.Run(name, func(t *testing.T) {
			o := newOutbox(t, testenv.SharedNATS(t), looseTable(c.payloadType))
			o.env = []string{"GOMEMLIMIT=400MiB"}

			// Copying a stored value avoids compressing it three times.
			o.exec("CREATE TABLE huge AS SELECT "+c.payload+" AS payload",
				"INSERT INTO outbox (event_id, payload) SELECT n, payload FROM huge, generate_series(1, 3) n",
				"INSERT INTO outbox (event_id) VALUES ('small')")

			f := o.start()
			o.expectDeadLetters("1", "2", "3")
			o.waitStored(1)

			if got := o.value("SELECT count(event->>'payload') FROM " + deadLetterTable); got != c.copied {
				t.Errorf("%s payloads were copied, want %s", got, c.copied)
			}

			// The race detector multiplies memory use.
			peak := f.peakMemoryKB() >> 10
			t.Logf("peak memory: %d MiB", peak)
			if peak >= 512 && !binaryHasRaceDetector(t) {
				t.Error("want less than 512 MiB")
			}
		})
	}
}

func TestOversizedEventIsRetriedOnlyWithAPayload(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t), looseTable("text"), definedWith("--format", "payload"))
	o.startStreaming()

	o.exec("INSERT INTO outbox (event_id, payload) VALUES ('big', repeat(repeat('x', 1000), 34000))")
	o.expectDeadLetters("big")
	o.expectOutput("row of public.outbox", "dead-letter", "show", "big")

	for _, removal := range []string{"UPDATE outbox SET payload = NULL", "UPDATE outbox SET event_id = 'other'"} {
		o.exec(removal)
		expectError(t, o.run("dead-letter", "retry", "--all"), exitOperator, "nothing was retried", "discard --number 1")
		o.expectDeadLetters("big")
	}

	o.exec("UPDATE outbox SET event_id = 'big', payload = 'smaller'")
	o.expectOutput("1 delivered", "dead-letter", "retry", "big")
	o.waitStored(1)

	if got := string(o.stored()[0].Data); got != "smaller" {
		t.Errorf("the body is %q", got)
	}
}

func TestRowValuesCannotControlTheTerminal(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t), looseTable("text"))
	o.startStreaming()

	const hostile = "a\x1b[2J\n\u009b"
	const escaped = `a\x1b[2J\n\u009b`

	o.query("INSERT INTO outbox (event_id, topic, payload) VALUES ($1, $1, $1) RETURNING id", hostile)
	o.query("INSERT INTO outbox (event_id, topic) VALUES ($1, $2) RETURNING id", "b\u202e", o.stream+".\u009b2J")
	o.expectDeadLetters(hostile)
	o.waitConfirmed()

	o.expectOutput(escaped, "dead-letter", "list")
	o.expectOutput(escaped, "dead-letter", "show", "--number", "1")
	o.expectOutput("discarded 1", "dead-letter", "discard", "--number", "1", "--yes")
	o.expectOutput(`\u009b2J`, "status")
}

func TestVerifyHandlesEncodedAndNullIDs(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t), looseTable("text"))
	o.startStreaming()

	o.exec(`INSERT INTO outbox (event_id) VALUES ('a%20'), (NULL), ('a '), (E'b\n')`)
	o.expectDeadLetters("")
	o.waitConfirmed()

	if got := documentOf[verification](o, exitOperator, "verify"); got.InStream != 3 || len(got.Missing) > 0 {
		t.Errorf("verify: %+v, want 3 events in the stream and none missing", got)
	}
}

func TestInvalidHeaderNameIsPoisonOverTLS(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	certFile := filepath.Join(t.TempDir(), "cert.pem")
	keyFile := filepath.Join(t.TempDir(), "key.pem")
	cert, key := testenv.Certificate(t)
	write(t, certFile, cert)
	write(t, keyFile, key)

	// Only the test's own connections are unencrypted.
	server := testenv.NATS(t, fmt.Sprintf("allow_non_tls: true\ntls { cert_file: %q, key_file: %q }", certFile, keyFile))
	o := newOutbox(t, server.URL())

	first := o.insertEvent("a", "1")
	bad := o.value(`SELECT outbox_append('order', 'a', 'placed', '{}', headers => '{"app/tenant": "a"}')::text`)
	last := o.insertEvent("b", "3")

	o.startStreaming("--nats-ca", certFile)
	o.expectDeadLetters(bad)
	o.expectStored(first, last)
}

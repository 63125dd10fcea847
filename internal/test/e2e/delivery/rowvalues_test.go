package delivery

import (
	"debug/buildinfo"
	"fmt"
	"path/filepath"
	"runtime/debug"
	"slices"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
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
			o := e2e.NewOutbox(t, testenv.SharedNATS(t), e2e.LooseTable(c.payloadType))
			o.Env = []string{"GOMEMLIMIT=400MiB"}

			// Copying a stored value avoids compressing it three times.
			o.Exec("CREATE TABLE huge AS SELECT "+c.payload+" AS payload",
				"INSERT INTO outbox (event_id, payload) SELECT n, payload FROM huge, generate_series(1, 3) n",
				"INSERT INTO outbox (event_id) VALUES ('small')")

			f := o.Start()
			o.ExpectDeadLetters("1", "2", "3")
			o.WaitStored(1)

			if got := o.Value("SELECT count(event->>'payload') FROM " + e2e.DeadLetterTable); got != c.copied {
				t.Errorf("%s payloads were copied, want %s", got, c.copied)
			}

			// The race detector multiplies memory use.
			peak := f.PeakMemoryKB() >> 10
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

	o := e2e.NewOutbox(t, testenv.SharedNATS(t), e2e.LooseTable("text"), e2e.DefinedWith("--format", "payload"))
	o.StartStreaming()

	o.Exec("INSERT INTO outbox (event_id, payload) VALUES ('big', repeat(repeat('x', 1000), 34000))")
	o.ExpectDeadLetters("big")
	o.ExpectOutput("row of public.outbox", "dead-letter", "show", "big")

	for _, removal := range []string{"UPDATE outbox SET payload = NULL", "UPDATE outbox SET event_id = 'other'"} {
		o.Exec(removal)
		e2e.ExpectError(t, o.Run("dead-letter", "retry", "--all"), e2e.ExitOperator, "nothing was retried", "discard --number 1")
		o.ExpectDeadLetters("big")
	}

	o.Exec("UPDATE outbox SET event_id = 'big', payload = 'smaller'")
	o.ExpectOutput("1 delivered", "dead-letter", "retry", "big")
	o.WaitStored(1)

	if got := string(o.Stored()[0].Data); got != "smaller" {
		t.Errorf("the body is %q", got)
	}
}

func TestRowValuesCannotControlTheTerminal(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t), e2e.LooseTable("text"))
	o.StartStreaming()

	const hostile = "a\x1b[2J\n\u009b"
	const escaped = `a\x1b[2J\n\u009b`

	o.Query("INSERT INTO outbox (event_id, topic, payload) VALUES ($1, $1, $1) RETURNING id", hostile)
	o.Query("INSERT INTO outbox (event_id, topic) VALUES ($1, $2) RETURNING id", "b\u202e", o.Stream+".\u009b2J")
	o.ExpectDeadLetters(hostile)
	o.WaitConfirmed()

	o.ExpectOutput(escaped, "dead-letter", "list")
	o.ExpectOutput(escaped, "dead-letter", "show", "--number", "1")
	o.ExpectOutput("discarded 1", "dead-letter", "discard", "--number", "1", "--yes")
	o.ExpectOutput(`\u009b2J`, "status")
}

func TestVerifyHandlesEncodedAndNullIDs(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t), e2e.LooseTable("text"))
	o.StartStreaming()

	o.Exec(`INSERT INTO outbox (event_id) VALUES ('a%20'), (NULL), ('a '), (E'b\n')`)
	o.ExpectDeadLetters("")
	o.WaitConfirmed()

	if got := e2e.DocumentOf[e2e.Verification](o, e2e.ExitOperator, "verify"); got.InStream != 3 || len(got.Missing) > 0 {
		t.Errorf("verify: %+v, want 3 events in the stream and none missing", got)
	}
}

func TestInvalidHeaderNameIsPoisonOverTLS(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	certFile := filepath.Join(t.TempDir(), "cert.pem")
	keyFile := filepath.Join(t.TempDir(), "key.pem")
	cert, key := testenv.Certificate(t)
	e2e.Write(t, certFile, cert)
	e2e.Write(t, keyFile, key)

	// Only the test's own connections are unencrypted.
	server := testenv.NATS(t, fmt.Sprintf("allow_non_tls: true\ntls { cert_file: %q, key_file: %q }", certFile, keyFile))
	o := e2e.NewOutbox(t, server.URL())

	first := o.InsertEvent("a", "1")
	bad := o.Value(`SELECT outbox_append('order', 'a', 'placed', '{}', headers => '{"app/tenant": "a"}')::text`)
	last := o.InsertEvent("b", "3")

	o.StartStreaming("--nats-ca", certFile)
	o.ExpectDeadLetters(bad)
	o.ExpectStored(first, last)
}

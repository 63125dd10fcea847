package cli_test

import (
	"encoding/base64"
	"strings"
	"testing"

	"github.com/nats-io/nkeys"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestNoPasswordIsShown(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	for _, password := range []string{"Hush-Secr3t", "Hush@Secr3t", "Hush#Secr3t", "Hush/Secr3t?", "Hush%40Secr3t"} {
		env := environment{"PGHOST": "127.0.0.1", "PGPORT": "1", "PGPASSWORD": password}
		unreachable := "postgres://bob:" + password + "@127.0.0.1:1/app"
		invalid := "postgres://bob:" + password + "@127.0.0.1:bad/app"
		keywords := "host=127.0.0.1 port=1 user=bob password=" + password

		commandLines := [][]string{
			{"status", "--database-url", unreachable},
			{"status", "--database-url", invalid},
			{"status", "--database-url", keywords},
			{"status", "--nats-url", "nats://bob:" + password + "@127.0.0.1:1"},
			{"status", "--nats-url", "nats://" + password + "@127.0.0.1:1"},
			{"status", "--config", tempFile(t, "database-url: "+invalid)},

			// The connection string is in the wrong place.
			{unreachable},
			{keywords},
			{"status", unreachable},
			{"status", "--database-url " + unreachable},
			{"status", "--json=" + unreachable},
			{"status", "--slot", keywords},
			{"status", "--config", unreachable},
			{"status", "--nats-context", unreachable},
		}

		for _, args := range commandLines {
			code, stdout, stderr := env.try(t, append(args, "--log-level=debug")...)
			if code == 0 {
				t.Errorf("%v succeeded", args)
			}

			expectHidden(t, stdout+stderr, "Hush", "Secr3t")
		}
	}
}

func TestCredentialsGivenAsFileNameAreNotEchoed(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	_, creds := operatorServer(t)
	_, seed := newKey(t, nkeys.CreateUser)

	for _, secret := range []string{creds, seed, base64.StdEncoding.EncodeToString([]byte(creds))} {
		_, fromFlag := environment{}.run(t, 2, "status", "--nats-creds", secret)
		_, fromVariable := environment{"OUTBOX_CDC_NATS_CREDS": secret}.run(t, 2, "status")

		expectContains(t, fromFlag, "--nats-creds")
		expectHidden(t, fromFlag+fromVariable, secret[40:56])
	}
}

func TestMisplacedTokenIsNotEchoed(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	// Unlike those of NATS, most JWTs begin with the algorithm.
	const token = "eyJhbGciOiJIUzI1NiJ9.Secr3t.signature"

	for _, flag := range []string{"--nats-creds", "--nats-nkey", "--nats-context", "--config", "--slot", "--nats-token"} {
		_, stderr := environment{}.run(t, 2, "status", flag+"="+token)
		expectHidden(t, stderr, "Secr3t")
	}
}

func TestLogsDoNotDependOnThePassword(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	env := environment{
		"DATABASE_URL": "postgres://bob:outbox@127.0.0.1:1/app",
		"NATS_URL":     "nats://bob:OUTBOX@127.0.0.1:1",
	}

	line := env.start(t, "start", "--http", "off").WaitLine(`"version"`, testenv.Timeout)
	got := parseJSON(t, line)

	want := map[string]string{
		"postgres": "127.0.0.1:1/app",
		"nats":     "nats://127.0.0.1:1",
	}
	for key, value := range want {
		if got[key] != value {
			t.Errorf("%s is %v, want %s", key, got[key], value)
		}
	}
}

func TestInvalidCollectorURLIsNotEchoed(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	env := environment{
		"DATABASE_URL":                "postgres://127.0.0.1:1/app",
		"NATS_URL":                    "nats://127.0.0.1:1",
		"OTEL_EXPORTER_OTLP_ENDPOINT": "http://bob:Secr3t@127.0.0.1:bad",
	}

	forwarder := env.start(t, "start", "--http", "off")
	forwarder.WaitLine(`"version"`, testenv.Timeout)

	expectContains(t, forwarder.Stderr(), "OTEL_")
	expectHidden(t, forwarder.Stderr(), "Secr3t")
}

func expectHidden(t *testing.T, output string, secrets ...string) {
	t.Helper()

	for _, secret := range secrets {
		if strings.Contains(output, secret) {
			t.Errorf("output reveals %q:\n%s", secret, output)
		}
	}
}

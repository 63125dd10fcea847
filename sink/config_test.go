package sink

import (
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func expectInvalidField(t *testing.T, err error, want configField) {
	t.Helper()

	if configErr, ok := errors.AsType[*configError](err); !ok || configErr.Field != want {
		t.Fatalf("got %v, want an invalid %s", err, want)
	}
}

// expectNoSecret fails if the output contains "hush", which is part of every secret in this file.
func expectNoSecret(t *testing.T, output any) {
	t.Helper()

	if text := fmt.Sprintf("%+v", output); strings.Contains(text, "hush") {
		t.Errorf("a secret is revealed: %s", text)
	}
}

func TestInvalidConfigurationNamesTheField(t *testing.T) {
	for want, cfg := range map[configField]PublisherConfig{
		fieldStream:      {},
		fieldSubject:     {Stream: testStream, Subject: "a.{"},
		fieldAckTimeout:  {Stream: testStream, AckTimeout: -1},
		fieldURL:         {Stream: testStream, Client: ClientConfig{URL: "http://127.0.0.1"}},
		fieldDomain:      {Stream: testStream, Client: ClientConfig{Domain: "a b"}},
		fieldInboxPrefix: {Stream: testStream, Client: ClientConfig{InboxPrefix: "a.>"}},
		fieldCertFile:    {Stream: testStream, Client: ClientConfig{KeyFile: "key.pem"}},
	} {
		_, err := NewPublisher(t.Context(), cfg)
		expectInvalidField(t, err, want)
	}
}

func TestContentsGivenAsAPathAreNotEchoed(t *testing.T) {
	const creds = "-----BEGIN NATS USER JWT-----\neyJ0.hush.signature\n------END NATS USER JWT------\n"

	for _, secret := range []string{creds, strings.ReplaceAll(creds, "\n", " "), "eyJ0.hush.signature", "SUAhush", "LS0t/hush=="} {
		for _, tc := range []struct {
			cfg  ClientConfig
			want configField
		}{
			{ClientConfig{CredsFile: secret}, fieldCredsFile},
			{ClientConfig{NKeyFile: secret}, fieldNKeyFile},
			{ClientConfig{CAFile: secret}, fieldCAFile},
			{ClientConfig{CertFile: secret, KeyFile: "doc.go"}, fieldCertFile},
			{ClientConfig{CertFile: "doc.go", KeyFile: secret}, fieldCertFile},
		} {
			err := tc.cfg.Validate()
			expectInvalidField(t, err, tc.want)
			expectNoSecret(t, err)
		}
	}
}

func TestMissingFileIsNamed(t *testing.T) {
	for _, path := range []string{"/no/such", "user.creds"} {
		err := ClientConfig{CredsFile: path}.Validate()
		if err == nil || !strings.Contains(err.Error(), path) {
			t.Errorf("got %v, want an error that names %s", err, path)
		}
	}
}

func TestUnescapedPasswordIsNotTakenForAnAddress(t *testing.T) {
	for _, credentials := range []string{"bob:hush%zz", "bob:hush/1", "hush/1", "hush?1", "hush#1", "hush,1", "bob:a@hush,1"} {
		cfg := ClientConfig{URL: "nats://" + credentials + "@127.0.0.1:1"}

		err := cfg.Validate()
		expectInvalidField(t, err, fieldURL)
		expectNoSecret(t, err)
		expectNoSecret(t, cfg)
	}
}

func TestConnectionFailuresRevealNoCredentials(t *testing.T) {
	server := testenv.NATS(t, `authorization { user: bob, password: "right" }`)

	for _, address := range []string{testenv.AddressOf(t, server.URL()), "127.0.0.1:1"} {
		for _, cfg := range []ClientConfig{
			{URL: "nats://bob:hush@" + address},
			{URL: "tls://bob:hush@" + address},
			{URL: "ws://bob:hush@" + address},
			{URL: "hush@" + address + ", hush@" + address},
			{URL: address, User: "bob", Password: "hush"},
			{URL: address, Token: "hush"},
		} {
			_, err := Dial(t.Context(), cfg)
			if _, ok := errors.AsType[*Error](err); !ok {
				t.Fatalf("%s: got %v, want a connection error", cfg, err)
			}

			expectNoSecret(t, err)
			expectNoSecret(t, cfg)
			expectNoSecret(t, slog.AnyValue(cfg).Resolve())
		}
	}
}

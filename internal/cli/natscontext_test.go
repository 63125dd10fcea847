package cli

import (
	"os"
	"path/filepath"
	"reflect"
	"strings"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/sink"
)

func writeContext(t *testing.T, content string) string {
	t.Helper()

	path := filepath.Join(t.TempDir(), "context.json")
	if err := os.WriteFile(path, []byte(content), 0o600); err != nil {
		t.Fatal(err)
	}

	return path
}

func TestContextFillsOnlyEmptyFields(t *testing.T) {
	t.Setenv("HOME", "/home/bob")
	path := writeContext(t, `{"url": "stored", "creds": "stored.creds", "ca": "$HOME/ca.pem", "nkey": "$HOME/seed"}`)

	cfg := sink.ClientConfig{URL: "given", CredsFile: "given.creds"}
	if err := applyNATSContext(&cfg, path); err != nil {
		t.Fatal(err)
	}

	want := sink.ClientConfig{URL: "given", CredsFile: "given.creds", CAFile: "/home/bob/ca.pem"}
	if !reflect.DeepEqual(cfg, want) {
		t.Errorf("got %#v, want %#v", cfg, want)
	}
}

func TestContextErrorsRevealNoCredentials(t *testing.T) {
	for _, name := range []string{
		`{"token": "hush"}`,
		"nats://hush@127.0.0.1",
		writeContext(t, `{"token": hush}`),
		writeContext(t, `{"user_jwt": "hush"}`),
	} {
		err := applyNATSContext(&sink.ClientConfig{}, name)
		if err == nil || strings.Contains(err.Error(), "hush") {
			t.Errorf("context %s: got %v, want an error without the secret", name, err)
		}
	}
}

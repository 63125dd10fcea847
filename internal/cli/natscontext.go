package cli

import (
	"cmp"
	"encoding/json"
	"os"
	"path/filepath"
	"strings"

	"github.com/outbox-cdc/outbox-cdc/internal/envtext"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/store/stream"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// natsContextFile is a context file of the nats CLI.
//
// The natscontext package of orbit.go (v0.1.4) reads the same files, but exports only Connect. It
// loads the context's NKey and certificates before it applies the caller's options, so a flag could
// not replace a file that is missing. Nor can it validate a context without connecting.
type natsContextFile struct {
	URL         string `json:"url"`
	User        string `json:"user"`
	Password    string `json:"password"`
	Token       string `json:"token"`
	CredsFile   string `json:"creds"`
	NKeyFile    string `json:"nkey"`
	CAFile      string `json:"ca"`
	CertFile    string `json:"cert"`
	KeyFile     string `json:"key"`
	TLSFirst    bool   `json:"tls_first"`
	InboxPrefix string `json:"inbox_prefix"`
	Domain      string `json:"jetstream_domain"`
}

// unsupportedContextKeys affect where or as whom the nats CLI connects, so they cannot be ignored.
var unsupportedContextKeys = []string{"nsc", "socks_proxy", "user_jwt", "jetstream_api_prefix", "windows_cert_store"}

// applyNATSContext fills the empty fields of cfg from a context of the nats CLI, given by its name or
// by its path. A login in cfg replaces that of the context. It does nothing if the name is empty.
func applyNATSContext(cfg *sink.ClientConfig, name string) error {
	if name == "" {
		return nil
	}

	stored, err := readNATSContext(envtext.Path(name))
	if err != nil {
		return err
	}

	for _, path := range []*string{&stored.CredsFile, &stored.NKeyFile, &stored.CAFile, &stored.CertFile, &stored.KeyFile} {
		*path = os.ExpandEnv(*path)
	}

	stream.ApplyLogin(cfg, sink.ClientConfig{
		User:      stored.User,
		Password:  stored.Password,
		Token:     stored.Token,
		CredsFile: stored.CredsFile,
		NKeyFile:  stored.NKeyFile,
	})

	cfg.URL = cmp.Or(cfg.URL, stored.URL)
	cfg.InboxPrefix = cmp.Or(cfg.InboxPrefix, stored.InboxPrefix)
	cfg.Domain = cmp.Or(cfg.Domain, stored.Domain)
	cfg.TLSFirst = cfg.TLSFirst || stored.TLSFirst

	cfg.CAFile = cmp.Or(cfg.CAFile, stored.CAFile)
	cfg.CertFile = cmp.Or(cfg.CertFile, stored.CertFile)
	cfg.KeyFile = cmp.Or(cfg.KeyFile, stored.KeyFile)

	return nil
}

func readNATSContext(name string) (*natsContextFile, error) {
	const listHint = "nats context ls"

	// The errors below quote the name. JSON or a URL given in its place may contain a password.
	if strings.Contains(name, `"`) || strings.Contains(name, "://") {
		return nil, fault.NewUsage("--nats-context: expected the name or path of a context", listHint)
	}

	path := natsContextPath(name)

	content, err := os.ReadFile(path)
	if err != nil {
		return nil, fault.NewUsage("--nats-context: "+err.Error(), listHint)
	}

	var (
		stored  natsContextFile
		allKeys map[string]any
	)

	// The parser's error is dropped because it can quote the content.
	if json.Unmarshal(content, &stored) != nil || json.Unmarshal(content, &allKeys) != nil {
		return nil, fault.NewUsage("--nats-context: "+path+" is not a context of the nats CLI", listHint)
	}

	for _, key := range unsupportedContextKeys {
		if value, _ := allKeys[key].(string); value != "" {
			return nil, fault.NewUsage("--nats-context: "+key+" is not supported", "nats context edit "+name)
		}
	}

	return &stored, nil
}

func natsContextPath(name string) string {
	if strings.ContainsRune(name, filepath.Separator) || filepath.Ext(name) == ".json" {
		return name
	}

	configDir := cmp.Or(os.Getenv("XDG_CONFIG_HOME"), envtext.Path("~/.config"))

	return filepath.Join(configDir, "nats", "context", name+".json")
}

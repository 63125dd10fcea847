package stream

import (
	"os"
	"strings"

	"github.com/outbox-cdc/outbox-cdc/internal/envtext"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// ApplyLoginVariables takes the login from the environment variables of the nats CLI, unless cfg has one.
func ApplyLoginVariables(cfg *sink.ClientConfig) {
	ApplyLogin(cfg, sink.ClientConfig{
		User:      envtext.Trim(os.Getenv("NATS_USER")),
		Password:  strings.TrimRight(os.Getenv("NATS_PASSWORD"), "\r\n"),
		Token:     envtext.Trim(os.Getenv("NATS_TOKEN")),
		CredsFile: os.Getenv("NATS_CREDS"),
		NKeyFile:  os.Getenv("NATS_NKEY"),
	})
}

// ApplyLogin copies a login as a whole, unless cfg has one. Two sources are never combined.
func ApplyLogin(cfg *sink.ClientConfig, source sink.ClientConfig) {
	if cfg.HasLogin() {
		return
	}

	cfg.User = source.User
	cfg.Password = source.Password
	cfg.Token = source.Token
	cfg.CredsFile = source.CredsFile
	cfg.NKeyFile = source.NKeyFile

	// The nats CLI takes a user without a password for a token.
	if cfg.Password == "" && cfg.Token == "" {
		cfg.Token = cfg.User
		cfg.User = ""
	}
}

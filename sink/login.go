package sink

import (
	"cmp"
	"errors"
	"strings"

	"github.com/nats-io/nats.go"
)

// HasLogin reports whether the URL or another field has credentials. A client certificate does not count.
func (cfg ClientConfig) HasLogin() bool {
	return strings.Contains(cfg.URL, "@") || cmp.Or(cfg.User, cfg.Password, cfg.Token, cfg.CredsFile, cfg.NKeyFile) != ""
}

// checkLogin rejects credentials of which a part would be ignored. A credentials file may accompany a
// password or a token, because an auth callout needs both.
func (cfg ClientConfig) checkLogin() error {
	withoutNKey := cfg
	withoutNKey.NKeyFile = ""

	switch {
	case cfg.NKeyFile != "" && withoutNKey.HasLogin():
		return invalidField(fieldLogin, "an NKey is given together with another login")
	case cfg.User != "" && cfg.Token != "":
		return invalidField(fieldLogin, "both a user and a token are given")
	case cfg.User == "" && cfg.Password != "":
		return invalidField(fieldLogin, "a password is given without a user")
	default:
		return nil
	}
}

// loadCredentials applies a credentials file. nats.go takes any other file for a bare JWT, so it would
// send a seed to the server, and connect anonymously with an empty file.
func loadCredentials(path string, options *nats.Options) error {
	if err := nats.UserCredentials(path)(options); err != nil {
		return fileError(fieldCredsFile, err, path)
	}

	jwt, jwtErr := options.UserJWT()
	_, seedErr := options.SignatureCB(nil)

	if errors.Join(jwtErr, seedErr) != nil || !strings.HasPrefix(jwt, "eyJ") {
		return invalidField(fieldCredsFile, "the file does not contain both a user JWT and its seed")
	}

	return nil
}

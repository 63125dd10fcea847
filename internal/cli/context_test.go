package cli_test

import (
	"encoding/json"
	"fmt"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/nats-io/jwt/v2"
	"github.com/nats-io/nkeys"

	"github.com/outbox-cdc/outbox-cdc/internal/devstack"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// useContext lets commands reach NATS by a context of the nats CLI alone.
func (b box) useContext(t *testing.T, settings map[string]string) {
	t.Helper()
	content, err := json.Marshal(settings)
	if err != nil {
		t.Fatal(err)
	}
	delete(b, "NATS_URL")
	b["OUTBOX_CDC_NATS_CONTEXT"] = file(t, string(content))
}

func TestContextHoldsEachKindOfCredentials(t *testing.T) {
	t.Parallel()
	user, seed := key(t, nkeys.CreateUser)
	operatorMode, creds := operatorServer(t)
	for name, tc := range map[string]struct {
		server   string
		settings map[string]string
	}{
		"user":  {`authorization { user: bob, password: "s3cret" }`, map[string]string{"user": "bob", "password": "s3cret"}},
		"token": {`authorization { token: "s3cret" }`, map[string]string{"token": "s3cret"}},
		"nkey":  {`authorization { users: [{ nkey: ` + user + ` }] }`, map[string]string{"nkey": file(t, seed)}},
		"creds": {operatorMode, map[string]string{"creds": file(t, creds)}},
	} {
		t.Run(name, func(t *testing.T) {
			b := newBox(t)
			url := testenv.NATS(t, tc.server).URL()
			b.useContext(t, map[string]string{"url": url})
			b.run(t, 3, "setup")
			tc.settings["url"] = url
			b.useContext(t, tc.settings)
			b.run(t, 0, "setup")
		})
	}
}

// The forwarder connects to a leaf node with a JetStream of its own, as a user with private inboxes.
func TestContextLeadsToAnotherDomain(t *testing.T) {
	t.Parallel()
	port, err := devstack.FreePort(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	domain := func(name string) string {
		return fmt.Sprintf("jetstream { domain: %s, store_dir: %q }\nserver_name: %s\n", name, filepath.Join(t.TempDir(), name), name)
	}
	hub := testenv.NATS(t, domain("hub")+fmt.Sprintf("leafnodes { listen: %q }", devstack.Address(port)))
	leaf := testenv.NATS(t, domain("leaf")+fmt.Sprintf(`leafnodes { remotes: [{ url: "nats://%s" }] }
		authorization { users: [{ user: own, password: own, permissions: { publish: ">", subscribe: "_INBOX_own.>" } }] }`,
		devstack.Address(port)))
	b := newBox(t)
	b.useContext(t, map[string]string{"url": leaf.URL(), "user": "own", "password": "own", "inbox_prefix": "_INBOX_own",
		"jetstream_domain": "hub"})

	b.run(t, 0, "setup")
	env := []string{"OUTBOX_CDC_HTTP=off"}
	for name, text := range b {
		env = append(env, name+"="+text)
	}
	r := testenv.RunCommand(t, testenv.Command{Path: testenv.Binary(t), Args: []string{"start"}, Env: env})
	testenv.Exec(t, b["DATABASE_URL"], `SELECT outbox_append('order', i::text, 'OrderPlaced', '{}') FROM generate_series(1, 10) i`)
	b.run(t, 0, "wait")
	b.run(t, 0, "verify")
	r.Signal(syscall.SIGTERM)
	r.WaitExit(0, testenv.Deadline)

	stream, err := testenv.JetStream(t, hub.URL()).Stream(t.Context(), "OUTBOX")
	if err != nil || stream.CachedInfo().State.Msgs != 10 {
		t.Errorf("the hub has %+v, %v; want 10 messages", stream, err)
	}
}

func key(t *testing.T, create func() (nkeys.KeyPair, error)) (public, seed string) {
	t.Helper()
	pair, err := create()
	if err != nil {
		t.Fatal(err)
	}
	public, publicErr := pair.PublicKey()
	secret, seedErr := pair.Seed()
	if publicErr != nil || seedErr != nil {
		t.Fatal(publicErr, seedErr)
	}
	return public, string(secret)
}

// operatorServer returns the configuration of a server in operator mode and a credentials file for it.
func operatorServer(t *testing.T) (config, creds string) {
	t.Helper()
	sign := func(claims jwt.Claims, seed string) string {
		pair, err := nkeys.FromSeed([]byte(seed))
		if err != nil {
			t.Fatal(err)
		}
		token, err := claims.Encode(pair)
		if err != nil {
			t.Fatal(err)
		}
		return token
	}
	operator, operatorSeed := key(t, nkeys.CreateOperator)
	system, _ := key(t, nkeys.CreateAccount)
	account, accountSeed := key(t, nkeys.CreateAccount)
	user, userSeed := key(t, nkeys.CreateUser)
	claims := jwt.NewAccountClaims(account)
	claims.Limits.JetStreamLimits = jwt.JetStreamLimits{MemoryStorage: -1, DiskStorage: -1, Streams: -1, Consumer: -1}
	content, err := jwt.FormatUserConfig(sign(jwt.NewUserClaims(user), accountSeed), []byte(userSeed))
	if err != nil {
		t.Fatal(err)
	}
	return fmt.Sprintf("operator: %s\nsystem_account: %s\nresolver: MEMORY\nresolver_preload: { %s: %s, %s: %s }",
		sign(jwt.NewOperatorClaims(operator), operatorSeed), system,
		system, sign(jwt.NewAccountClaims(system), operatorSeed), account, sign(claims, operatorSeed)), string(content)
}

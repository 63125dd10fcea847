package cli_test

import (
	"encoding/json"
	"fmt"
	"syscall"
	"testing"

	"github.com/nats-io/jwt/v2"
	"github.com/nats-io/nkeys"

	"github.com/outbox-cdc/outbox-cdc/internal/devstack"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// Configurations of nats-server.
const (
	hubConfig = `
		server_name: hub
		jetstream { domain: hub, store_dir: %q }
		leafnodes { listen: %q }`

	leafConfig = `
		server_name: leaf
		jetstream { domain: leaf, store_dir: %q }
		leafnodes { remotes: [{ url: "nats://%s" }] }
		authorization {
			users: [{ user: own, password: own, permissions: { publish: ">", subscribe: "_INBOX_own.>" } }]
		}`

	operatorConfig = `
		operator: %[1]s
		system_account: %[2]s
		resolver: MEMORY
		resolver_preload: { %[2]s: %[3]s, %[4]s: %[5]s }`
)

// natsContext is a context of the nats CLI.
type natsContext map[string]string

func TestContextSupportsEachKindOfCredentials(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	user, seed := newKey(t, nkeys.CreateUser)
	operatorMode, creds := operatorServer(t)

	tests := map[string]struct {
		serverConfig string
		context      natsContext
	}{
		"user":  {`authorization { user: bob, password: "s3cret" }`, natsContext{"user": "bob", "password": "s3cret"}},
		"token": {`authorization { token: "s3cret" }`, natsContext{"token": "s3cret"}},
		"nkey":  {`authorization { users: [{ nkey: ` + user + ` }] }`, natsContext{"nkey": tempFile(t, seed)}},
		"creds": {operatorMode, natsContext{"creds": tempFile(t, creds)}},
	}

	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			env := newEnvironment(t)
			url := testenv.NATS(t, test.serverConfig).URL()

			env.useContext(t, natsContext{"url": url})
			env.run(t, 3, "setup")

			test.context["url"] = url
			env.useContext(t, test.context)
			env.run(t, 0, "setup")
		})
	}
}

// The forwarder connects to a leaf node that has its own JetStream, as a user with private inboxes.
func TestContextSelectsAnotherDomain(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	port, err := devstack.FreePort(t.Context())
	must(t, err)

	hub := testenv.NATS(t, fmt.Sprintf(hubConfig, t.TempDir(), devstack.Address(port)))
	leaf := testenv.NATS(t, fmt.Sprintf(leafConfig, t.TempDir(), devstack.Address(port)))

	env := newEnvironment(t)
	env.useContext(t, natsContext{
		"url":              leaf.URL(),
		"user":             "own",
		"password":         "own",
		"inbox_prefix":     "_INBOX_own",
		"jetstream_domain": "hub",
	})
	env.run(t, 0, "setup")

	forwarder := env.start(t, "start", "--http", "off")
	env.exec(t, `SELECT outbox_append('order', i::text, 'OrderPlaced', '{}') FROM generate_series(1, 10) AS i`)
	env.run(t, 0, "wait")
	env.run(t, 0, "verify")

	forwarder.Signal(syscall.SIGTERM)
	forwarder.WaitExit(0, testenv.Timeout)

	stream, err := testenv.JetStream(t, hub.URL()).Stream(t.Context(), env.stream())
	must(t, err)

	if got := stream.CachedInfo().State.Msgs; got != 10 {
		t.Errorf("the hub has %d messages, want 10", got)
	}
}

// useContext makes a context the only source of NATS settings.
func (env environment) useContext(t *testing.T, context natsContext) {
	t.Helper()

	content, err := json.Marshal(context)
	must(t, err)

	delete(env, "NATS_URL")
	env["OUTBOX_CDC_NATS_CONTEXT"] = tempFile(t, string(content))
}

// operatorServer returns the configuration of a server in operator mode, and the contents of a
// credentials file for it.
func operatorServer(t *testing.T) (config, creds string) {
	t.Helper()

	operator, operatorSeed := newKey(t, nkeys.CreateOperator)
	system, _ := newKey(t, nkeys.CreateAccount)
	account, accountSeed := newKey(t, nkeys.CreateAccount)
	user, userSeed := newKey(t, nkeys.CreateUser)

	accountClaims := jwt.NewAccountClaims(account)
	accountClaims.Limits.JetStreamLimits = jwt.JetStreamLimits{
		MemoryStorage: jwt.NoLimit,
		DiskStorage:   jwt.NoLimit,
		Streams:       jwt.NoLimit,
		Consumer:      jwt.NoLimit,
	}

	operatorJWT := sign(t, jwt.NewOperatorClaims(operator), operatorSeed)
	systemJWT := sign(t, jwt.NewAccountClaims(system), operatorSeed)
	accountJWT := sign(t, accountClaims, operatorSeed)
	userJWT := sign(t, jwt.NewUserClaims(user), accountSeed)

	content, err := jwt.FormatUserConfig(userJWT, []byte(userSeed))
	must(t, err)

	return fmt.Sprintf(operatorConfig, operatorJWT, system, systemJWT, account, accountJWT), string(content)
}

func newKey(t *testing.T, create func() (nkeys.KeyPair, error)) (public, seed string) {
	t.Helper()

	pair, err := create()
	must(t, err)

	public, err = pair.PublicKey()
	must(t, err)

	secret, err := pair.Seed()
	must(t, err)

	return public, string(secret)
}

func sign(t *testing.T, claims jwt.Claims, seed string) string {
	t.Helper()

	pair, err := nkeys.FromSeed([]byte(seed))
	must(t, err)

	token, err := claims.Encode(pair)
	must(t, err)

	return token
}

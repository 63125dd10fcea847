package cli_test

import (
	"maps"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/nats-io/nkeys"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestUnusableConnectionSettingsAreRefused(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	_, seed := newKey(t, nkeys.CreateUser)
	seedFile := tempFile(t, seed)

	tests := []struct {
		env  environment
		want string
	}{
		{environment{"DATABASE_URL": "Host=127.0.0.1;Database=shop;Password=hush"}, "postgres://"},
		{environment{"DATABASE_URL": ""}, "postgres://"},
		{environment{"DATABASE_URL_FILE": "/run/secrets/url"}, "DATABASE_URL_FILE"},
		{environment{"OUTBOX_CDC_CONFIG": tempFile(t, "database-url:\n")}, "postgres://"},
		{environment{"OUTBOX_CDC_NATS_URL": "", "NATS_URL": "127.0.0.1:1"}, "OUTBOX_CDC_NATS_URL"},
		{environment{"OUTBOX_CDC_CONFIG": tempFile(t, "nats-context:\n")}, "--nats-context"},
		{environment{"NATS_CONTEXT": "production"}, "--nats-context"},
		{environment{"NATS_URL": "nats://127.0.0.1:1?token=hush"}, "parameters"},
		{environment{"NATS_URL": "nats://127.0.0.1:1/hush"}, "path"},
		{environment{"NATS_URL": "nats://:1"}, "nats://"},
		{environment{"NATS_URL": "nats://:hush@127.0.0.1:1"}, "empty"},
		{environment{"NATS_URL": "nats://$(TOKEN)@127.0.0.1:1"}, "unexpanded"},
		{environment{"NATS_URL": `"nats://hush@127.0.0.1:1"`}, "quotation"},
		{environment{"NATS_URL": "hush@127.0.0.1:1", "OUTBOX_CDC_NATS_NKEY": seedFile}, "one login"},
		{environment{"NATS_USER": "bob", "NATS_TOKEN": "hush"}, "one login"},
		{environment{"NATS_PASSWORD": "hush"}, "NATS_USER"},
		{environment{"NATS_NKEY": seed}, "path"},
		{environment{"NATS_CREDS": tempFile(t, "")}, "JWT"},
		{environment{"OUTBOX_CDC_NATS_CREDS": seedFile}, "--nats-nkey"},
	}

	for _, test := range tests {
		code, _, stderr := test.env.try(t, "status")
		if code != 2 {
			t.Errorf("%v: exit code %d, want 2", test.env, code)
		}

		expectContains(t, stderr, test.want)
		expectHidden(t, stderr, "hush", seed)
	}

	environment{"DATABASE_URL": "", "NATS_CREDS": "/no/such"}.run(t, 0, "version")
}

func TestEverySourceOfALoginWorks(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	user, seed := newKey(t, nkeys.CreateUser)
	seedFile := tempFile(t, seed+"\n")
	operatorMode, creds := operatorServer(t)

	workDir, err := os.Getwd()
	must(t, err)

	relativeContext, err := filepath.Rel(workDir, tempFile(t, `{"nkey": "`+seedFile+`"}`))
	must(t, err)

	loginsByServer := map[string][]environment{
		`authorization { users: [{ nkey: ` + user + ` }, { user: bob, password: "s3cret" }] }`: {
			{"NATS_USER": "bob", "NATS_PASSWORD": "s3cret\n", "NATS_PORT": "tcp://127.0.0.1:1"},
			{"NATS_NKEY": "~/" + filepath.Base(seedFile), "HOME": filepath.Dir(seedFile)},
			{"OUTBOX_CDC_NATS_NKEY": seedFile, "NATS_CREDS": "/no/such"},
			{"OUTBOX_CDC_NATS_CONTEXT": relativeContext, "NATS_TOKEN": "wrong"},
		},
		`authorization { token: "s3cret" }`: {{"NATS_TOKEN": "s3cret"}, {"NATS_USER": "s3cret"}},
		operatorMode:                        {{"NATS_CREDS": tempFile(t, creds)}},
	}

	for serverConfig, logins := range loginsByServer {
		servers := environment{
			"DATABASE_URL":    testenv.Postgres(t).NewDatabase(t),
			"NATS_URL":        testenv.NATS(t, serverConfig).URL() + "\n",
			"OUTBOX_CDC_SLOT": testenv.UniqueName("cli"),
		}

		for _, env := range logins {
			maps.Copy(env, servers)
			env.run(t, 0, "setup")
		}
	}
}

func TestDrillPassesTheNKeyToItsForwarders(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	user, seed := newKey(t, nkeys.CreateUser)
	env := environment{
		"DATABASE_URL": testenv.Postgres(t).NewDatabase(t),
		"NATS_URL":     testenv.NATS(t, `authorization { users: [{ nkey: `+user+` }] }`).URL(),
	}

	env.run(t, 0, "drill", "--observe", "--duration", "1s", "--nats-nkey", tempFile(t, seed))
}

func TestTwoDashesCompleteToFlags(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	for _, typed := range []string{"start --", "start --setup --", "dead-letter retry 7 --"} {
		stdout, _ := environment{}.run(t, 0, append(strings.Fields(typed), "--generate-bash-completion")...)
		expectContains(t, stdout, "--slot\n")
	}
}

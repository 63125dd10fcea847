package cli_test

import (
	"errors"
	"strings"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestFlagBeatsEnvironmentBeatsFile(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	env := environment{
		"OUTBOX_CDC_CONFIG": tempFile(t, "table: public.from_file\nmax-in-flight: 5\n"),
		"OUTBOX_CDC_TABLE":  "",
	}
	sql, _ := env.run(t, 0, "migrate", "sql")
	expectContains(t, sql, "from_file")

	env["OUTBOX_CDC_TABLE"] = "from_env"
	sql, _ = env.run(t, 0, "migrate", "sql")
	expectContains(t, sql, "from_env")

	sql, _ = env.run(t, 0, "migrate", "sql", "--table", "from_flag")
	expectContains(t, sql, "from_flag")

	sql, _ = env.run(t, 0, "--table", "before_command", "migrate", "sql")
	expectContains(t, sql, "before_command")
}

func TestEverySourceOfSettingsCanDisableRecovery(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	env := newEnvironment(t)
	env["OUTBOX_CDC_HTTP"] = "off"
	env.run(t, 0, "setup")
	env.run(t, 0, "slot", "drop", "--yes")

	expectSlotMissing := func(args ...string) {
		t.Helper()

		_, stderr := env.run(t, 3, args...)
		expectContains(t, stderr, "slot-missing")
	}

	expectSlotMissing("start", "--recover=false")
	expectSlotMissing("start", "--config", tempFile(t, "recover: false\n"))

	env["OUTBOX_CDC_RECOVER"] = "false"
	expectSlotMissing("start")

	delete(env, "OUTBOX_CDC_RECOVER")
	env.start(t, "start")

	testenv.Eventually(t, testenv.Timeout, func() error {
		if code, _, stderr := env.try(t, "slot", "show"); code != 0 {
			return errors.New(stderr)
		}

		return nil
	})
}

func TestConfirmationsCannotComeFromEnvironmentOrFile(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	for _, flag := range []string{"dry-run", "yes", "all", "number", "accept", "event-id", "aggregate", "since", "until", "limit"} {
		variable := "OUTBOX_CDC_" + strings.ToUpper(strings.ReplaceAll(flag, "-", "_"))
		_, stderr := environment{variable: "true"}.run(t, 2, "slot", "drop")
		expectContains(t, stderr, variable)

		_, stderr = environment{"OUTBOX_CDC_CONFIG": tempFile(t, flag+": true")}.run(t, 2, "slot", "drop")
		expectContains(t, stderr, ":1: --"+flag)
	}
}

func TestNoCommandIgnoresDryRun(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	walkHelp(t, "", func(command, help string) {
		if len(listedCommands(help)) > 0 {
			return
		}

		args := strings.Fields(command)

		_, stderr := environment{"OUTBOX_CDC_DRY_RUN": "true"}.run(t, 2, args...)
		expectContains(t, stderr, "OUTBOX_CDC_DRY_RUN")

		if !strings.Contains(help, "\n  --dry-run ") {
			_, stderr = environment{}.run(t, 2, append(args, "--dry-run")...)
			expectContains(t, stderr, "unknown flag --dry-run")
		}
	})
}

func TestDrillIgnoresTheRateOfForwarders(t *testing.T) {
	t.Parallel()

	// As its own rate, drill would reject this value before it has found the server unreachable.
	env := environment{"OUTBOX_CDC_RATE": "none", "OUTBOX_CDC_CONFIG": tempFile(t, "rate: none")}
	env.run(t, 1, "drill", "--database-url", "postgres://127.0.0.1:1/app")
}

func TestConfigurationFileCannotIncludeAnother(t *testing.T) {
	t.Parallel()

	environment{"OUTBOX_CDC_CONFIG": tempFile(t, "config: other.yaml")}.run(t, 2, "migrate", "sql")
}

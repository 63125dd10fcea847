//go:build deploy

package deploy

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

const (
	unitName   = "outbox-cdc.service"
	unitPath   = "deploy/systemd/" + unitName
	configPath = "/etc/outbox-cdc/config.yaml"
)

func TestUnitPassesSystemdAnalyze(t *testing.T) {
	t.Parallel()

	// systemd requires the program to exist.
	text := strings.ReplaceAll(readFile(t, unitPath), "/usr/bin/outbox-cdc", testenv.Binary(t))
	unit := writeTempFile(t, unitName, text)

	// A misspelled setting is only a warning. Those about the machine's other units do not count.
	for _, line := range succeed(t, "systemd-analyze", "verify", "--man=no", unit).Lines() {
		if strings.Contains(line, unitName) {
			t.Error(line)
		}
	}

	// The threshold is an exposure of 2.0 out of 10.
	succeed(t, "systemd-analyze", "security", "--offline=true", "--threshold=20", unit)
}

// withoutRoot replaces sudo with a function that runs the command as the current user, and systemctl
// with one that runs the unit's command in place of the shell.
const withoutRoot = `
sudo() { [ "$1" != -u ] || shift 2; "$@"; }
systemctl() { exec %s; }
`

var (
	execStart  = regexp.MustCompile(`(?m)^ExecStart=/usr/bin/(.+)$`)
	firstStart = regexp.MustCompile("```sh\n([^`]*systemctl enable[^`]*)```")
)

func TestDocumentedStepsStartTheUnitsCommand(t *testing.T) {
	t.Parallel()

	// These are the steps that the text leaves to the reader: the role, and the configuration file.
	adminURL := testenv.CopyPostgres(t, nil).NewDatabase(t)
	testenv.Exec(t, adminURL, "CREATE ROLE outbox_cdc LOGIN REPLICATION PASSWORD 'secret'")

	config := writeTempFile(t, "config.yaml", fmt.Sprintf("database-url: %s\nnats-url: %s\nhttp: %s\n",
		testenv.WithUser(t, adminURL, "outbox_cdc", "secret"), testenv.NATS(t).URL(), freeAddress(t)))

	steps := firstStart.FindStringSubmatch(readFile(t, "docs/guides/deploy.md"))
	if steps == nil {
		t.Fatal("docs/guides/deploy.md has no code block that enables the unit")
	}

	unitCommand := execStart.FindStringSubmatch(readFile(t, unitPath))[1]
	script := fmt.Sprintf(withoutRoot, unitCommand) + steps[1]

	forwarder := testenv.RunCommand(t, testenv.Command{
		Path: "bash",
		Args: []string{"-euxo", "pipefail", "-c", strings.ReplaceAll(script, configPath, config)},
		Env:  []string{"ADMIN_URL=" + adminURL, "PATH=" + filepath.Dir(testenv.Binary(t)) + ":" + os.Getenv("PATH")},
	})
	forwarder.WaitLine(`"state":"streaming"`, timeout)

	testenv.Exec(t, adminURL, appendEventSQL)
	succeed(t, testenv.Binary(t), "wait", "--config", config, "--timeout", timeout.String())
}

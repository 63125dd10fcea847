//go:build deploy

package deploy

import (
	"debug/buildinfo"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"go.yaml.in/yaml/v3"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestComposeRestartsEveryServiceAfterReboot(t *testing.T) {
	t.Parallel()

	compose := succeedIn(t, root, condaTool(t, "docker-compose"), "config")
	if warnings := compose.Stderr(); warnings != "" {
		t.Error(warnings)
	}

	var project struct {
		Services map[string]struct {
			Restart    string `yaml:"restart"`
			PullPolicy string `yaml:"pull_policy"`
		} `yaml:"services"`
	}
	must(t, yaml.Unmarshal([]byte(compose.Stdout()), &project))

	for _, name := range []string{"postgres", "nats", "forwarder"} {
		if got := project.Services[name].Restart; got != "unless-stopped" {
			t.Errorf("%s has the restart policy %q, want unless-stopped", name, got)
		}
	}

	// Their image is built locally.
	for _, name := range []string{"setup", "forwarder"} {
		if got := project.Services[name].PullPolicy; got != "never" {
			t.Errorf("%s has the pull policy %q, want never", name, got)
		}
	}
}

func TestComposeLeavesTheDefaultPostgreSQLPortFree(t *testing.T) {
	t.Parallel()

	config := succeedIn(t, root, condaTool(t, "docker-compose"), "config").Stdout()

	if !strings.Contains(config, `published: "9477"`) {
		t.Fatalf("found no published port in:\n%s", config)
	}
	if strings.Contains(config, `published: "5432"`) {
		t.Error("Compose publishes port 5432, so it cannot start alongside a local PostgreSQL server")
	}
}

func TestWorkflowsPassActionlint(t *testing.T) {
	t.Parallel()

	workflows, err := fs.Glob(os.DirFS(root), ".github/workflows/*")
	must(t, err)

	args := append([]string{"-shellcheck", condaTool(t, "shellcheck")}, workflows...)
	succeedIn(t, root, condaTool(t, "actionlint"), args...)
}

func TestShellScriptsPassShellCheck(t *testing.T) {
	t.Parallel()

	scripts := findShellScripts(t)
	for _, known := range []string{".ci/run", "deploy/package/preinstall.sh", "examples/demo.sh"} {
		if !slices.Contains(scripts, known) {
			t.Errorf("%s is not among the scripts %q", known, scripts)
		}
	}

	succeedIn(t, root, condaTool(t, "shellcheck"), append([]string{"--external-sources"}, scripts...)...)
}

var (
	shellShebang = regexp.MustCompile(`\A#!.*\b(ba)?sh\b`)

	// generatedDirs have build output, and the files of other projects.
	generatedDirs = []string{".git", ".bin", ".venv", "bin", "dist", "node_modules", "tmp"}
)

// findShellScripts does not ask git, which cannot read a source archive or another user's checkout.
func findShellScripts(t *testing.T) (scripts []string) {
	t.Helper()

	err := fs.WalkDir(os.DirFS(root), ".", func(name string, entry fs.DirEntry, err error) error {
		switch {
		case err != nil:
			return err
		case entry.IsDir() && slices.Contains(generatedDirs, entry.Name()):
			return fs.SkipDir
		case entry.Type().IsRegular() && shellShebang.MatchString(readFile(t, name)):
			scripts = append(scripts, name)
		}

		return nil
	})
	must(t, err)

	return scripts
}

func TestReleaseConfigurationPassesGoReleaser(t *testing.T) {
	t.Parallel()

	// GoReleaser takes the project's address from the remote, which a checkout need not have.
	dir := filepath.Dir(writeTempFile(t, ".goreleaser.yaml", readFile(t, ".goreleaser.yaml")))
	succeedIn(t, dir, "git", "init", "--quiet")
	succeedIn(t, dir, "git", "remote", "add", "origin", "https://github.com/outbox-cdc/outbox-cdc")

	succeedIn(t, dir, condaTool(t, "goreleaser"), "check")
}

func TestNoticesCoverEveryLinkedModule(t *testing.T) {
	t.Parallel()

	build, err := buildinfo.ReadFile(testenv.Binary(t))
	must(t, err)

	// The first run compiles go-licenses.
	script := testenv.Run(t, filepath.Join(root, ".ci/notices"))
	script.WaitExit(0, 10*testenv.Timeout)

	if len(build.Deps) == 0 {
		t.Fatal("the binary lists no modules")
	}

	notices := script.Stdout()
	for _, module := range build.Deps {
		if !strings.Contains(notices, "======== "+module.Path+"/") {
			t.Errorf("there is no notice for %s", module.Path)
		}
	}
}

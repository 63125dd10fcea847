package cli_test

import (
	"path"
	"regexp"
	"strings"
	"testing"

	"go.yaml.in/yaml/v3"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

var (
	execStart    = regexp.MustCompile(`(?m)^ExecStart=(.+)$`)
	commentedKey = regexp.MustCompile(`(?m)^#([a-z-]+): `)
)

func TestPackagedUnitStartsWithThePackagedSample(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	binDir, sources := packagedFiles(t)
	unit := readFile(t, sources["/usr/lib/systemd/system/outbox-cdc.service"])

	command := strings.Fields(submatches(execStart, unit)[0])
	if want := path.Join(binDir, "outbox-cdc"); command[0] != want {
		t.Errorf("the unit runs %s, but the package installs %s", command[0], want)
	}

	args := command[1:]
	for i, arg := range args {
		if source, isPackaged := sources[arg]; isPackaged {
			args[i] = source
		}
	}

	// The environment overrides the sample's servers and addresses.
	env := newEnvironment(t)
	env["OUTBOX_CDC_HTTP"] = "off"

	env.run(t, 0, "setup")
	env.start(t, args...).WaitLine("streaming", testenv.Timeout)
}

func TestSampleConfigurationSuggestsOnlyFlagsOfStart(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	keys := submatches(commentedKey, readFile(t, "../../deploy/systemd/config.yaml"))
	if len(keys) == 0 {
		t.Fatal("the sample has no commented keys")
	}

	index := newHelpIndex(readFile(t, flagsPage))
	for _, key := range keys {
		if !index.accepts("outbox-cdc start", "--"+key) {
			t.Errorf("the sample suggests the unknown key %s", key)
		}
	}
}

func TestPackagesIncludeTheRulesAndTheDashboard(t *testing.T) {
	t.Parallel()

	_, sources := packagedFiles(t)

	for _, name := range []string{"prometheus/outbox-cdc.rules.yml", "grafana/outbox-cdc.json"} {
		source, isPackaged := sources["/usr/share/outbox-cdc/"+name]
		if !isPackaged {
			t.Fatalf("the packages do not include %s", name)
		}

		expectContains(t, readFile(t, source), "outbox_cdc_verdict")
	}
}

// packagedFiles returns where the deb and rpm packages install the binary, and a map from the
// installed path of each other file to its source.
func packagedFiles(t *testing.T) (binDir string, sources map[string]string) {
	t.Helper()

	var release struct {
		NFPMs []struct {
			BinDir   string
			Contents []struct{ Src, Dst string }
		}
	}
	must(t, yaml.Unmarshal([]byte(readFile(t, "../../.goreleaser.yaml")), &release))

	sources = map[string]string{}
	for _, file := range release.NFPMs[0].Contents {
		sources[file.Dst] = path.Join("../..", file.Src)
	}

	return release.NFPMs[0].BinDir, sources
}

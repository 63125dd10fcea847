package cli

import (
	"cmp"
	"context"
	"fmt"
	"runtime"
	"runtime/debug"
)

// version is set at build time with
//
//	-ldflags "-X github.com/outbox-cdc/outbox-cdc/internal/cli.version=v1.2.3"
var version = ""

type buildInfo struct {
	Version  string `json:"version"`
	Revision string `json:"revision"`
	Go       string `json:"go"`
	Platform string `json:"platform"`
}

func (b buildInfo) String() string {
	return fmt.Sprintf("%s %s %s %s", b.Version, b.Revision, b.Go, b.Platform)
}

func newVersionCommand() command {
	return command{
		name:           "version",
		summary:        "print the version",
		ignoresServers: true,
		acceptsJSON:    true,
		run:            runVersion,

		examples: []example{
			{"Print the version for a script", "version --json"},
		},
	}
}

func runVersion(_ context.Context, inv *invocation) error {
	build := buildVersion()

	return inv.out.printResult(build, fmt.Sprintf("outbox-cdc %s\n", build))
}

func buildVersion() buildInfo {
	build := buildInfo{
		Version:  version,
		Revision: "unknown",
		Go:       runtime.Version(),
		Platform: runtime.GOOS + "/" + runtime.GOARCH,
	}

	embedded, ok := debug.ReadBuildInfo()
	if !ok {
		return build
	}

	// A binary built by go install has only its module version.
	build.Version = cmp.Or(build.Version, embedded.Main.Version)

	for _, setting := range embedded.Settings {
		if setting.Key == "vcs.revision" {
			build.Revision = setting.Value
		}
	}

	return build
}

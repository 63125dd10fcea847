package archtest

import (
	"os/exec"
	"slices"
	"strings"
	"testing"
)

const module = "github.com/outbox-cdc/outbox-cdc/"

// allowed lists the packages of this module that each package may import. The stages of the pipeline
// are independent, except that sink takes the events of decode. internal/forwarder joins them.
var allowed = map[string][]string{
	"replication": {"internal/pg"},
	"migrations":  {"internal/pg"},
	"decode":      {},
	"checkpoint":  {},
	"sink":        {"decode", "internal/wire"},

	"internal/forwarder": {
		"checkpoint", "decode", "replication", "sink", "internal/check", "internal/config",
		"internal/deadletter", "internal/fault", "internal/jsadmin", "internal/outboxtable",
		"internal/pg", "internal/receipt", "internal/reconcile", "internal/slot",
	},
	"internal/status": {
		"decode", "replication", "sink", "internal/catalog", "internal/check", "internal/config",
		"internal/deadletter", "internal/fault", "internal/forwarder", "internal/jsadmin", "internal/pg",
		"internal/receipt", "internal/slot",
	},
	"internal/fault":   {"decode", "replication", "sink", "internal/pg"},
	"internal/jsadmin": {"sink", "internal/fault", "internal/wire"},
	"internal/config":  {"decode"},
	"internal/web":     {"internal/forwarder", "internal/receipt", "internal/status"},
	"internal/slot":    {"decode", "replication", "internal/config", "internal/fault", "internal/pg"},
	"internal/catalog": {
		"decode", "migrations", "internal/config", "internal/fault", "internal/pg", "internal/slot",
	},
	"internal/check": {
		"decode", "migrations", "replication", "sink", "internal/catalog", "internal/config",
		"internal/fault", "internal/jsadmin", "internal/outboxtable", "internal/pg", "internal/receipt",
		"internal/slot", "internal/wire",
	},
	"internal/suggest": {
		"decode", "sink", "internal/catalog", "internal/check", "internal/config", "internal/pg",
		"internal/wire",
	},
	"internal/setup": {
		"migrations", "internal/catalog", "internal/check", "internal/config", "internal/fault",
		"internal/jsadmin", "internal/outboxtable", "internal/pg", "internal/receipt", "internal/reconcile",
		"internal/suggest", "sink",
	},
	"internal/outboxtable": {
		"decode", "internal/catalog", "internal/config", "internal/fault", "internal/pg",
	},
	"internal/deadletter": {"decode", "internal/config", "internal/fault", "internal/outboxtable"},
	"internal/reconcile": {
		"decode", "sink", "internal/catalog", "internal/check", "internal/config", "internal/deadletter",
		"internal/fault", "internal/jsadmin", "internal/outboxtable", "internal/pg", "internal/progress",
		"internal/receipt", "internal/slot",
	},
	"internal/prune": {
		"decode", "internal/check", "internal/config", "internal/outboxtable", "internal/pg",
		"internal/progress", "internal/receipt", "internal/reconcile",
	},
	"internal/receipt": {
		"decode", "sink", "internal/config", "internal/deadletter", "internal/fault", "internal/jsadmin",
		"internal/outboxtable", "internal/pg", "internal/wire",
	},
	"internal/drill": {
		"decode", "sink", "internal/config", "internal/devstack", "internal/drill/proxy",
		"internal/fault", "internal/forwarder", "internal/jsadmin", "internal/pg", "internal/setup",
	},
	"internal/connect": {
		"sink", "internal/catalog", "internal/config", "internal/fault", "internal/jsadmin", "internal/pg",
	},
	"internal/program": {"sink", "internal/config", "internal/pg"},
	"relay": {
		"decode", "sink", "internal/config", "internal/connect", "internal/fault", "internal/forwarder",
		"internal/jsadmin", "internal/pg", "internal/program", "internal/prune", "internal/reconcile",
		"internal/setup", "internal/status", "internal/web",
	},
	"internal/cli": {
		"relay", "internal/connect", "internal/program", "decode", "migrations", "sink",
		"internal/catalog", "internal/check", "internal/config", "internal/deadletter",
		"internal/devstack", "internal/drill", "internal/drill/proxy", "internal/fault",
		"internal/forwarder", "internal/jsadmin", "internal/pg", "internal/prune", "internal/receipt",
		"internal/reconcile", "internal/setup", "internal/slot", "internal/status", "internal/web",
	},
	"": {"internal/cli"},

	// Libraries for applications, and their examples.
	"outbox":            {"internal/wire"},
	"inbox":             {"migrations", "internal/pg", "internal/wire"},
	"outbox/outboxtest": {"outbox"},
	"inbox/inboxtest":   {"inbox"},
	"examples/orders":   {"outbox"},
	"examples/embedded": {"inbox", "outbox", "relay"},
	"examples/billing":  {"inbox"},

	// For tests.
	"internal/test/outboxtest": {
		"decode", "migrations", "sink", "internal/config", "internal/jsadmin", "internal/outboxtable",
		"internal/pg", "internal/receipt", "internal/test/testenv",
	},
	"internal/test/testenv": {"internal/devstack", "internal/drill/proxy"},
	"internal/test/setuptest": {
		"decode", "internal/check", "internal/config", "internal/pg", "internal/setup",
		"internal/test/testenv",
	},
	"internal/test/soakconsumer": {"inbox"},
	"internal/test/decodetest":   {"decode"},
}

// libraries are imported by these packages alone, so that none of their types goes through the pipeline.
var libraries = map[string][]string{
	"github.com/nats-io/nats.go": {
		"inbox", "sink", "examples/billing", "examples/embedded", "internal/drill", "internal/jsadmin",
		"internal/test/bench/bareloop", "internal/test/soakconsumer", "internal/test/testenv",
	},
	"github.com/jackc/pgx/v5/pgproto3": {"replication", "internal/test/bench/bareloop"},
	"github.com/urfave/cli/v2":         {"internal/cli"},
}

func TestPackagesImportOnlyWhatTheyMay(t *testing.T) {
	const format = `{{.ImportPath}}/ {{join .Imports " "}}`

	listing, err := exec.CommandContext(t.Context(), "go", "list", "-f", format, module+"...").Output()
	if err != nil {
		t.Fatal(err)
	}

	for line := range strings.Lines(string(listing)) {
		fields := strings.Fields(line)
		pkg := strings.Trim(strings.TrimPrefix(fields[0], module), "/")

		for _, imported := range fields[1:] {
			if !mayImport(pkg, imported) {
				t.Errorf("package %q must not import %s", pkg, imported)
			}
		}
	}
}

// A service that embeds the relay should not link what only the outbox-cdc program needs.
func TestRelayLinksNoServerCLIOrExporter(t *testing.T) {
	unwanted := []string{
		"github.com/nats-io/nats-server/",
		"github.com/urfave/cli/",
		"go.opentelemetry.io/otel/exporters/",
		"go.opentelemetry.io/otel/sdk",
		"google.golang.org/grpc",
		"os/signal",
	}

	listing, err := exec.CommandContext(t.Context(), "go", "list", "-deps", module+"relay").Output()
	if err != nil {
		t.Fatal(err)
	}

	for dependency := range strings.FieldsSeq(string(listing)) {
		for _, prefix := range unwanted {
			if strings.HasPrefix(dependency, prefix) {
				t.Errorf("package relay links %s", dependency)
			}
		}
	}
}

func mayImport(pkg, imported string) bool {
	if name, ok := strings.CutPrefix(imported, module); ok {
		return slices.Contains(allowed[pkg], name)
	}

	importers, isRestricted := libraries[imported]

	return !isRestricted || slices.Contains(importers, pkg)
}

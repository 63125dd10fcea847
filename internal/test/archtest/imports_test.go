package archtest

import (
	"os/exec"
	"slices"
	"strings"
	"testing"
)

const module = "github.com/outbox-cdc/outbox-cdc/"

// allowed says which packages of this module each package may import. The stages of the pipeline do not know
// each other, except that sink takes the events of decode. internal/forwarder joins them.
var allowed = map[string]string{
	"replication": "internal/pg",
	"migrations":  "internal/pg",
	"decode":      "",
	"checkpoint":  "",
	"sink":        "decode internal/wire",

	"internal/forwarder": "internal/pg internal/config checkpoint decode replication sink internal/jsadmin internal/fault internal/check internal/receipt internal/deadletter internal/outboxtable internal/reconcile",
	"internal/status":    "internal/pg internal/config decode replication sink internal/jsadmin internal/fault internal/forwarder internal/catalog internal/check internal/receipt internal/deadletter",
	"internal/fault":     "sink decode replication internal/pg",
	"internal/jsadmin":   "sink internal/fault internal/wire",
	"internal/config":    "decode",
	"internal/web":       "internal/forwarder internal/status",
	"internal/catalog":   "decode migrations replication internal/config internal/fault internal/pg",
	"internal/check": "decode migrations sink internal/catalog internal/config internal/fault internal/jsadmin internal/pg " +
		"internal/receipt internal/outboxtable",
	"internal/setup": "migrations internal/catalog internal/check internal/config internal/fault internal/jsadmin internal/pg " +
		"internal/receipt",
	"internal/outboxtable": "decode internal/catalog internal/config internal/fault internal/pg",
	"internal/deadletter":  "decode internal/check internal/config internal/fault internal/outboxtable",
	"internal/reconcile": "decode replication sink internal/catalog internal/check internal/config internal/deadletter " +
		"internal/fault internal/jsadmin internal/outboxtable internal/pg internal/progress internal/receipt",
	"internal/prune":   "decode internal/check internal/config internal/outboxtable internal/progress internal/receipt internal/reconcile",
	"internal/receipt": "decode sink internal/config internal/jsadmin internal/fault",
	"internal/drill":   "internal/pg internal/config decode sink internal/jsadmin internal/devstack internal/drill/proxy internal/fault internal/forwarder internal/setup",
	"internal/cli": "internal/pg internal/config decode sink internal/jsadmin migrations internal/devstack internal/drill/proxy internal/drill internal/fault internal/forwarder " +
		"internal/catalog internal/check internal/setup internal/status internal/deadletter internal/prune internal/receipt internal/reconcile internal/web",
	"": "internal/cli",

	// For programs of others.
	"outbox":           "internal/wire",
	"inbox":            "migrations internal/pg internal/wire",
	"inbox/inboxtest":  "inbox",
	"examples/orders":  "outbox",
	"examples/billing": "inbox",

	// For tests.
	"internal/test/outboxtest": "decode migrations sink internal/config internal/jsadmin internal/pg internal/receipt internal/test/testenv",
	"internal/test/testenv":    "internal/devstack internal/drill/proxy",
	"internal/test/setuptest":  "decode internal/check internal/config internal/pg internal/setup internal/test/testenv",
	"internal/test/decodetest": "decode",
}

// libraries are imported by these packages alone, so that none of their types goes through the pipeline.
var libraries = map[string]string{
	"github.com/nats-io/nats.go":       "sink inbox internal/jsadmin internal/drill internal/test/testenv internal/test/bench/bareloop examples/billing",
	"github.com/jackc/pgx/v5/pgproto3": "replication internal/test/bench/bareloop",
	"github.com/urfave/cli/v2":         "internal/cli",
}

func TestPackagesImportOnlyWhatTheyMay(t *testing.T) {
	out, err := exec.CommandContext(t.Context(), "go", "list", "-f", `{{.ImportPath}}/ {{join .Imports " "}}`, module+"...").Output()
	if err != nil {
		t.Fatal(err)
	}
	for line := range strings.Lines(string(out)) {
		fields := strings.Fields(line)
		pkg := strings.Trim(strings.TrimPrefix(fields[0], module), "/")
		for _, imported := range fields[1:] {
			if name, ours := strings.CutPrefix(imported, module); ours && !slices.Contains(strings.Fields(allowed[pkg]), name) {
				t.Errorf("package %q must not import %s", pkg, name)
			}
			if users, limited := libraries[imported]; limited && !slices.Contains(strings.Fields(users), pkg) {
				t.Errorf("package %q must not import %s", pkg, imported)
			}
		}
	}
}

package archtest

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
)

// The go command refuses to install a module that has a replace directive. And if one tagged module required the
// other, each release would need a tag of the other one first.
func TestTaggedModulesAreIndependent(t *testing.T) {
	for _, name := range []string{"go.mod", "outbox/go.mod"} {
		text := readPage(t, name)

		if strings.Contains(text, "\nreplace") || strings.Count(text, strings.TrimSuffix(module, "/")) > 1 {
			t.Errorf("%s has a replace directive, or requires the other module", name)
		}
	}
}

func TestModuleOutboxHasIdenticalCopies(t *testing.T) {
	for _, name := range []string{"internal/wire/validate.go", "LICENSE"} {
		if readPage(t, name) != readPage(t, "outbox/"+name) {
			t.Errorf("outbox/%[1]s differs from %[1]s; change both in the same way", name)
		}
	}
}

const oldestApplication = `package main

import (
	"context"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/outbox"
	_ "github.com/outbox-cdc/outbox-cdc/outbox/outboxtest"
)

func main() {
	var tx pgx.Tx
	_, _ = outbox.Append(context.Background(), tx)
}
`

const oldestGoMod = `module application

go 1.24.0

require (
	github.com/jackc/pgx/v5 v5.7.0
	github.com/outbox-cdc/outbox-cdc/outbox v0.0.0
)

replace github.com/outbox-cdc/outbox-cdc/outbox => %q
`

func TestImportingOutboxKeepsTheOldestVersions(t *testing.T) {
	// This does the same as testenv.Slow. If the package imported testenv, make test-quick would omit it.
	if testing.Short() {
		t.Skip("slow test")
	}

	t.Parallel()

	library, err := filepath.Abs("../../../outbox")
	if err != nil {
		t.Fatal(err)
	}

	dir := t.TempDir()
	for name, content := range map[string]string{"main.go": oldestApplication, "go.mod": fmt.Sprintf(oldestGoMod, library)} {
		if err := os.WriteFile(filepath.Join(dir, name), []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
	}

	runGo := func(args ...string) string {
		command := exec.CommandContext(t.Context(), "go", args...)
		command.Dir = dir

		output, err := command.CombinedOutput()
		if err != nil {
			t.Fatalf("go %s: %v\n%s", args, err, output)
		}

		return string(output)
	}

	runGo("mod", "tidy")
	runGo("build", "-o", os.DevNull)

	// The compiler accepts the functions of a newer standard library, but go vet does not.
	runGo("vet", "-stdversion", module+"outbox/...")

	modules := runGo("list", "-m", "go", "github.com/jackc/pgx/v5")
	if want := "go 1.24.0\ngithub.com/jackc/pgx/v5 v5.7.0\n"; modules != want {
		t.Errorf("the application now has:\n%swant:\n%s", modules, want)
	}
}

package testenv

import (
	"path/filepath"
	"strings"
	"testing"
)

// ModuleRoot returns the absolute path of the directory that contains go.mod.
func ModuleRoot(tb testing.TB) string {
	tb.Helper()
	goMod, err := Go("env", "GOMOD").Output()
	if err != nil {
		tb.Fatalf("locate go.mod: %v", err)
	}
	return filepath.Dir(strings.TrimSpace(string(goMod)))
}

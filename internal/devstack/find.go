package devstack

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
)

// ErrNoPostgres reports that no PostgreSQL server is installed.
var ErrNoPostgres = errors.New("no PostgreSQL server found in PATH or the standard installation directories")

// packageDirs matches the directories in which Debian, Red Hat and Homebrew install the server.
var packageDirs = []string{
	"/usr/lib/postgresql/*/bin",
	"/usr/pgsql-*/bin",
	"/opt/homebrew/opt/postgresql@*/bin",
	"/usr/local/opt/postgresql@*/bin",
}

var firstNumber = regexp.MustCompile(`\d+`)

// installation is a directory that contains initdb and postgres.
type installation struct {
	binDir string
	major  int
}

// findPostgres returns the installation in binDir. If binDir is empty, it returns the one in PATH,
// or else the newest one in packageDirs.
func findPostgres(ctx context.Context, binDir string) (installation, error) {
	if binDir != "" {
		return inspectInstallation(ctx, binDir)
	}

	if link, err := exec.LookPath("initdb"); err == nil {
		if initdb, err := filepath.EvalSymlinks(link); err == nil {
			return inspectInstallation(ctx, filepath.Dir(initdb))
		}
	}

	var newest installation
	for _, pattern := range packageDirs {
		dirs, _ := filepath.Glob(pattern) // Only a malformed pattern fails.

		for _, dir := range dirs {
			candidate, err := inspectInstallation(ctx, dir)
			if err == nil && candidate.major > newest.major {
				newest = candidate
			}
		}
	}

	if newest.binDir == "" {
		return installation{}, ErrNoPostgres
	}

	return newest, nil
}

func inspectInstallation(ctx context.Context, binDir string) (installation, error) {
	// Client packages use the same directories, but have no initdb.
	if _, err := os.Stat(filepath.Join(binDir, "initdb")); err != nil {
		return installation{}, fmt.Errorf("%w: %w", ErrNoPostgres, err)
	}

	version, err := exec.CommandContext(ctx, filepath.Join(binDir, "postgres"), "--version").Output()
	if err != nil {
		return installation{}, fmt.Errorf("%w: %w", ErrNoPostgres, err)
	}

	major, err := strconv.Atoi(string(firstNumber.Find(version)))
	if err != nil {
		return installation{}, fmt.Errorf("parse PostgreSQL version: %w", err)
	}

	return installation{binDir: binDir, major: major}, nil
}

package devstack

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"time"
)

const (
	startTimeout = time.Minute
	stopTimeout  = 10 * time.Second
	pollInterval = 5 * time.Millisecond

	logTailBytes = 2000
	superuser    = "postgres"
)

// Entries of the server's directory.
const (
	dataDirName      = "data"
	logFileName      = "postgres.log"
	passwordFileName = "password"
)

// PostgresOptions configures a server. The zero value is a temporary server with a random password.
type PostgresOptions struct {
	// BinDir contains initdb and postgres. By default, PATH and the standard installation
	// directories are searched.
	BinDir string

	// Dir stores the data directory, the log and the password, and must not be a symbolic link.
	// Defaults to a temporary directory, in which case fsync is off.
	Dir string

	// Settings are server parameters. They override those that this package sets.
	Settings map[string]string

	// TrustAuth lets every local user connect as any role without a password. It is meant for tests.
	TrustAuth bool
}

// StopMode is a shutdown mode, as in pg_ctl stop --mode.
type StopMode syscall.Signal

const (
	// StopFast disconnects clients and writes a checkpoint.
	StopFast = StopMode(syscall.SIGINT)

	// StopImmediate skips the checkpoint, so the next start runs crash recovery.
	StopImmediate = StopMode(syscall.SIGQUIT)
)

// Postgres is a PostgreSQL server. Start, Stop and Close must not be called concurrently.
type Postgres struct {
	installation

	dir       *directory
	port      int
	settings  map[string]string
	trustAuth bool
	password  string // empty with trust authentication
	runAs     *syscall.Credential
	process   *Process // nil before the first start
}

// StartPostgres creates a cluster if there is none, starts it, and blocks until it accepts
// connections. It returns [ErrNoPostgres] if PostgreSQL is not installed. The caller must close the
// server.
func StartPostgres(ctx context.Context, opts PostgresOptions) (p *Postgres, err error) {
	p = &Postgres{trustAuth: opts.TrustAuth}

	if p.installation, err = findPostgres(ctx, opts.BinDir); err != nil {
		return nil, err
	}
	if p.runAs, err = serverUser(); err != nil {
		return nil, err
	}
	if p.port, err = FreePort(ctx); err != nil {
		return nil, err
	}
	if p.dir, err = openDirectory(opts.Dir, "outbox-cdc-pg-"); err != nil {
		return nil, err
	}

	p.settings = p.defaultSettings()
	maps.Copy(p.settings, opts.Settings)

	if err := p.initialize(ctx); err != nil {
		return nil, errors.Join(err, p.Close())
	}
	if err := p.Start(ctx); err != nil {
		return nil, errors.Join(err, p.Close())
	}

	return p, nil
}

func (p *Postgres) defaultSettings() map[string]string {
	settings := map[string]string{
		"listen_addresses":        loopback,
		"port":                    strconv.Itoa(p.port),
		"unix_socket_directories": "",
		"wal_level":               "logical",
		"max_wal_senders":         "20",
		"max_replication_slots":   "20",
		"shared_buffers":          "32MB",
		"log_line_prefix":         "%m [%p] %q%a ",
	}
	if p.dir.temporary {
		settings["fsync"] = "off"
	}

	return settings
}

// Command returns a command that runs a program of this installation as the server's user. It does
// not inherit the caller's PG* variables.
func (p *Postgres) Command(ctx context.Context, name string, args ...string) *exec.Cmd {
	cmd := exec.CommandContext(ctx, filepath.Join(p.binDir, name), args...)
	cmd.Dir = p.dir.path
	cmd.Env = []string{"PATH=" + os.Getenv("PATH"), "LC_ALL=C", "TZ=UTC"}
	cmd.SysProcAttr = &syscall.SysProcAttr{Credential: p.runAs}

	return cmd
}

// URL returns the superuser's connection URL for a database, including the password.
func (p *Postgres) URL(database string) string {
	credentials := url.User(superuser)
	if p.password != "" {
		credentials = url.UserPassword(superuser, p.password)
	}

	return fmt.Sprintf("postgres://%s@%s/%s?sslmode=disable", credentials, Address(p.port), url.PathEscape(database))
}

// Major returns the server's major version.
func (p *Postgres) Major() int {
	return p.major
}

// DataDir returns the path of the data directory.
func (p *Postgres) DataDir() string {
	return filepath.Join(p.dir.path, dataDirName)
}

// Start starts a stopped server on the same port, and blocks until it accepts connections.
func (p *Postgres) Start(ctx context.Context) error {
	log, err := p.dir.root.OpenFile(logFileName, os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		return fmt.Errorf("open log: %w", err)
	}
	defer func() { _ = log.Close() }() // The server has its own descriptor.

	args := []string{"-D", p.DataDir()}
	for name, value := range p.settings {
		args = append(args, "-c", name+"="+value)
	}

	cmd := p.Command(context.WithoutCancel(ctx), "postgres", args...)
	cmd.Stdout = log
	cmd.Stderr = log

	if p.process, err = StartProcess(cmd); err != nil {
		return err
	}

	return p.waitUntilReady(ctx)
}

func (p *Postgres) waitUntilReady(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()

	for !p.ready() {
		select {
		case <-time.After(pollInterval):
		case <-p.process.Done():
			return fmt.Errorf("PostgreSQL exited with code %d: %s", p.process.ExitCode(), p.LogTail())
		case <-ctx.Done():
			return fmt.Errorf("start PostgreSQL: %w: %s", ctx.Err(), p.LogTail())
		}
	}

	return nil
}

// ready reads the server's status from postmaster.pid, as pg_ctl does.
func (p *Postgres) ready() bool {
	// The layout is defined in PostgreSQL's pidfile.h.
	const (
		pidLine    = 0
		statusLine = 7
	)

	content, err := p.dir.root.ReadFile(filepath.Join(dataDirName, "postmaster.pid"))
	if err != nil {
		return false
	}

	// The file may be incomplete, or left over from a crash.
	lines := strings.Split(string(content), "\n")
	if len(lines) <= statusLine || lines[pidLine] != strconv.Itoa(p.process.PID()) {
		return false
	}

	status := strings.TrimSpace(lines[statusLine])

	return status == "ready" || status == "standby"
}

// LogTail returns the end of the server log, or an empty string if the log is unreadable.
func (p *Postgres) LogTail() string {
	log, _ := p.dir.root.ReadFile(logFileName)

	return string(log[max(0, len(log)-logTailBytes):])
}

// Stop shuts the server down and waits for it to exit. Stopping a stopped server is not an error.
func (p *Postgres) Stop(ctx context.Context, mode StopMode) error {
	if p.process == nil {
		return nil
	}

	if err := p.process.Signal(syscall.Signal(mode)); err != nil {
		return err
	}

	select {
	case <-p.process.Done():
		return nil
	case <-ctx.Done():
		return fmt.Errorf("stop PostgreSQL: %w", ctx.Err())
	}
}

// Close stops the server, killing it after 10 seconds, and removes its directory if that is
// temporary.
func (p *Postgres) Close() error {
	ctx, cancel := context.WithTimeout(context.Background(), stopTimeout)
	defer cancel()

	if err := p.Stop(ctx, StopFast); err != nil {
		if err := p.process.Kill(); err != nil {
			return err
		}
	}

	return p.dir.close()
}

package testenv

import (
	"fmt"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/devstack"
)

// Command describes a program to run.
type Command struct {
	Path string
	Args []string
	Env  []string // Added to CleanEnv.

	// RunAs is the user that runs the program. Defaults to the current user.
	RunAs *syscall.Credential

	// WaitDelay is how long the program still counts as running after its exit, while its descendants
	// keep its output open. Defaults to a few seconds.
	WaitDelay time.Duration
}

// Program is a process whose output is collected. Any goroutine may read the output.
type Program struct {
	tb   testing.TB
	proc *devstack.Process
	name string

	mu    sync.Mutex
	lines []line
	seen  int // The number of lines that WaitLine has consumed.
}

// source is a set of output streams.
type source int

const (
	stdout source = 1 << iota
	stderr
)

type line struct {
	text   string
	source source
}

// Run starts a program with arguments and kills it after the test.
func Run(tb testing.TB, path string, args ...string) *Program {
	tb.Helper()
	return RunCommand(tb, Command{Path: path, Args: args})
}

// RunCommand is Run with an environment.
func RunCommand(tb testing.TB, command Command) *Program {
	tb.Helper()

	p := startProgram(tb, command)
	tb.Cleanup(func() {
		p.Kill()
		if lines := p.Lines(); tb.Failed() {
			tb.Logf("end of the output of %s:\n%s", p.name, strings.Join(lines[max(0, len(lines)-200):], "\n"))
		}
	})

	return p
}

func startProgram(tb testing.TB, command Command) (p *Program) {
	tb.Helper()

	p = &Program{tb: tb, name: strings.Join(append([]string{command.Path}, command.Args...), " ")}

	cmd := exec.Command(command.Path, command.Args...)
	cmd.Env = append(CleanEnv(), command.Env...)
	cmd.SysProcAttr = &syscall.SysProcAttr{Credential: command.RunAs}
	cmd.WaitDelay = command.WaitDelay
	cmd.Stdout = &devstack.LineWriter{Each: func(text string) { p.add(line{text: text, source: stdout}) }}
	cmd.Stderr = &devstack.LineWriter{Each: func(text string) { p.add(line{text: text, source: stderr}) }}

	var err error
	if p.proc, err = devstack.StartProcess(cmd); err != nil {
		tb.Fatal(err)
	}

	return p
}

var configVariable = regexp.MustCompile(`^(DATABASE_URL=|NATS_|PG|OUTBOX_CDC_)`)

// CleanEnv returns the environment without the variables that configure outbox-cdc or its clients.
func CleanEnv() []string {
	// By default, the race detector delays every exit by one second.
	env := []string{"GORACE=atexit_sleep_ms=10"}

	return append(env, slices.DeleteFunc(os.Environ(), configVariable.MatchString)...)
}

func (p *Program) add(l line) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.lines = append(p.lines, l)
}

// Stdout returns the complete lines of standard output so far.
func (p *Program) Stdout() string { return p.output(stdout) }

// Stderr returns the complete lines of standard error so far.
func (p *Program) Stderr() string { return p.output(stderr) }

// Lines returns the complete lines of standard output and standard error so far.
func (p *Program) Lines() []string {
	return strings.Split(strings.TrimSuffix(p.output(stdout|stderr), "\n"), "\n")
}

func (p *Program) output(sources source) string {
	p.mu.Lock()
	defer p.mu.Unlock()

	var text strings.Builder
	for _, l := range p.lines {
		if l.source&sources != 0 {
			text.WriteString(l.text + "\n")
		}
	}

	return text.String()
}

// WaitLine waits for a line that matches the regular expression and returns it. Each call resumes
// after the previous match. Standard output and standard error are read independently, so
// consecutive calls must not rely on the order of a line on one relative to a line on the other.
func (p *Program) WaitLine(pattern string, timeout time.Duration) (found string) {
	p.tb.Helper()

	expr := regexp.MustCompile(pattern)
	Eventually(p.tb, timeout, func() error {
		// Check this first, because the output is only complete after the exit.
		exited := p.Exited()

		if text, ok := p.nextMatch(expr); ok {
			found = text
			return nil
		}
		if exited {
			p.tb.Fatalf("%s exited with code %d without a line matching %q", p.name, p.proc.ExitCode(), pattern)
		}

		return fmt.Errorf("%s printed no line matching %q", p.name, pattern)
	})

	return found
}

// nextMatch consumes the output up to and including the next matching line, if there is one.
func (p *Program) nextMatch(expr *regexp.Regexp) (string, bool) {
	p.mu.Lock()
	defer p.mu.Unlock()

	for i, l := range p.lines[p.seen:] {
		if expr.MatchString(l.text) {
			p.seen += i + 1
			return l.text, true
		}
	}

	return "", false
}

// Exited reports whether the program has exited.
func (p *Program) Exited() bool {
	select {
	case <-p.Done():
		return true
	default:
		return false
	}
}

// PID returns the process ID.
func (p *Program) PID() int { return p.proc.PID() }

// Done is closed once the program has exited and its output is complete.
func (p *Program) Done() <-chan struct{} { return p.proc.Done() }

// WaitExit waits for the program to exit and checks its exit code.
func (p *Program) WaitExit(code int, timeout time.Duration) {
	p.tb.Helper()

	if got := p.Wait(timeout); got != code {
		const lastLines = 5

		lines := strings.SplitAfter(p.Stderr(), "\n")
		ending := strings.Join(lines[max(0, len(lines)-lastLines):], "")

		p.tb.Fatalf("%s: exit code %d, want %d\n%s", p.name, got, code, ending)
	}
}

// Wait waits for the program to exit and returns its exit code, or -1 if a signal killed it.
func (p *Program) Wait(timeout time.Duration) int {
	p.tb.Helper()

	select {
	case <-p.Done():
	case <-time.After(timeout):
		p.tb.Fatalf("%s is still running after %s", p.name, timeout)
	}

	return p.proc.ExitCode()
}

// Signal sends a signal, unless the program has exited. Any goroutine may call it.
func (p *Program) Signal(sig syscall.Signal) {
	p.tb.Helper()

	if err := p.proc.Signal(sig); err != nil {
		p.tb.Error(err)
	}
}

// Kill sends SIGKILL and waits for the program to exit. Any goroutine may call it.
func (p *Program) Kill() {
	p.tb.Helper()

	if err := p.proc.Kill(); err != nil {
		p.tb.Error(err)
	}
}

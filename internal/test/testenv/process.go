package testenv

import (
	"fmt"
	"os"
	"os/exec"
	"regexp"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/devstack"
)

// Command says how to run a program.
type Command struct {
	Path string
	Args []string
	Env  []string // added to the environment of the test process
}

// Program is a process whose output is collected. Any goroutine may read the output.
type Program struct {
	tb   testing.TB
	proc *devstack.Process
	name string

	mu    sync.Mutex
	lines []line
	seen  int // lines up to the one that WaitLine returned last
}

type line struct {
	text       string
	fromStdout bool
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
	cmd.Stdout = &devstack.LineWriter{Each: func(text string) { p.add(line{text, true}) }}
	cmd.Stderr = &devstack.LineWriter{Each: func(text string) { p.add(line{text, false}) }}
	var err error
	if p.proc, err = devstack.StartProcess(cmd); err != nil {
		tb.Fatal(err)
	}
	return p
}

// CleanEnv is the environment without the variables that outbox-cdc, libpq and nats read.
func CleanEnv() []string {
	env := []string{"GORACE=atexit_sleep_ms=10"} // with the race detector a program would take a second to end
	for _, entry := range os.Environ() {
		if !strings.HasPrefix(entry, "DATABASE_URL=") && !strings.HasPrefix(entry, "NATS_URL=") && !strings.HasPrefix(entry, "PG") &&
			!strings.HasPrefix(entry, "OUTBOX_CDC_") {
			env = append(env, entry)
		}
	}
	return env
}

func (p *Program) add(l line) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.lines = append(p.lines, l)
}

// Stdout returns the complete lines of standard output so far.
func (p *Program) Stdout() string { return p.output(true, false) }

// Stderr returns the complete lines of standard error so far.
func (p *Program) Stderr() string { return p.output(false, true) }

// Lines returns the complete lines of both so far.
func (p *Program) Lines() []string {
	return strings.Split(strings.TrimSuffix(p.output(true, true), "\n"), "\n")
}

func (p *Program) output(stdout, stderr bool) string {
	p.mu.Lock()
	defer p.mu.Unlock()
	var text strings.Builder
	for _, l := range p.lines {
		if l.fromStdout && stdout || !l.fromStdout && stderr {
			text.WriteString(l.text + "\n")
		}
	}
	return text.String()
}

// WaitLine waits for a line that matches the regular expression, and returns it. It looks only at lines after the
// one that it returned last.
func (p *Program) WaitLine(pattern string, deadline time.Duration) (found string) {
	p.tb.Helper()
	expr := regexp.MustCompile(pattern)
	Eventually(p.tb, deadline, func() error {
		ended := false
		select {
		case <-p.Done():
			ended = true
		default:
		}
		p.mu.Lock()
		defer p.mu.Unlock()
		for i, l := range p.lines[p.seen:] {
			if expr.MatchString(l.text) {
				p.seen += i + 1
				found = l.text
				return nil
			}
		}
		if ended {
			p.tb.Fatalf("%s ended with exit code %d without a line matching %q", p.name, p.proc.ExitCode(), pattern)
		}
		return fmt.Errorf("%s printed no line matching %q", p.name, pattern)
	})
	return found
}

// PID is the process id.
func (p *Program) PID() int { return p.proc.PID() }

// Done is closed when the program has ended and its output is complete.
func (p *Program) Done() <-chan struct{} { return p.proc.Done() }

// WaitExit waits for the end and checks the exit code.
func (p *Program) WaitExit(code int, deadline time.Duration) {
	p.tb.Helper()
	if got := p.Wait(deadline); got != code {
		p.tb.Fatalf("%s: exit code %d, want %d", p.name, got, code)
	}
}

// Wait waits for the end and returns the exit code, -1 if a signal ended the program.
func (p *Program) Wait(deadline time.Duration) int {
	p.tb.Helper()
	select {
	case <-p.Done():
	case <-time.After(deadline):
		p.tb.Fatalf("%s still runs after %s", p.name, deadline)
	}
	return p.proc.ExitCode()
}

// Signal sends a signal. It is no error if the program has ended. Any goroutine may call it.
func (p *Program) Signal(sig syscall.Signal) {
	p.tb.Helper()
	if err := p.proc.Signal(sig); err != nil {
		p.tb.Error(err)
	}
}

// Kill ends the program with SIGKILL and waits for its end. Any goroutine may call it.
func (p *Program) Kill() {
	p.tb.Helper()
	if err := p.proc.Kill(); err != nil {
		p.tb.Error(err)
	}
}

package devstack

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"runtime"
	"syscall"
	"time"
)

// pipeTimeout is how long the children of an exited process may keep its output pipes open, unless
// the command has a WaitDelay.
const pipeTimeout = 5 * time.Second

// Process is a child process in its own process group, so that Ctrl-C does not reach it. On Linux
// it is killed when its parent exits. It is safe for concurrent use.
type Process struct {
	cmd  *exec.Cmd
	done chan struct{}
}

// StartProcess starts cmd. The caller is responsible for terminating the process.
func StartProcess(cmd *exec.Cmd) (*Process, error) {
	if cmd.SysProcAttr == nil {
		cmd.SysProcAttr = &syscall.SysProcAttr{}
	}

	cmd.SysProcAttr.Setpgid = true
	killWithParent(cmd.SysProcAttr)
	cmd.WaitDelay = cmp.Or(cmd.WaitDelay, pipeTimeout)

	p := &Process{cmd: cmd, done: make(chan struct{})}
	started := make(chan error)

	// The goroutine owns cmd until the process exits. Callers wait for it through Done.
	go p.run(started)

	if err := <-started; err != nil {
		return nil, fmt.Errorf("start %s: %w", cmd.Path, err)
	}

	return p, nil
}

func (p *Process) run(started chan<- error) {
	defer close(p.done)

	// Linux sends the parent-death signal when the thread that started the process exits.
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()

	err := p.cmd.Start()
	started <- err

	if err == nil {
		_ = p.cmd.Wait() // ExitCode reports the outcome.
	}
}

// PID returns the process ID.
func (p *Process) PID() int {
	return p.cmd.Process.Pid
}

// Done returns a channel that is closed when the process has exited and its output is complete.
func (p *Process) Done() <-chan struct{} {
	return p.done
}

// ExitCode blocks until the process has exited. It returns -1 if a signal terminated the process.
func (p *Process) ExitCode() int {
	<-p.done

	return p.cmd.ProcessState.ExitCode()
}

// Signal sends a signal. It is not an error if the process has already exited.
func (p *Process) Signal(sig syscall.Signal) error {
	err := p.cmd.Process.Signal(sig)
	if err != nil && !errors.Is(err, os.ErrProcessDone) {
		return fmt.Errorf("send %s to process %d: %w", sig, p.PID(), err)
	}

	return nil
}

// Kill sends SIGKILL and waits for the process to exit.
func (p *Process) Kill() error {
	if err := p.Signal(syscall.SIGKILL); err != nil {
		return err
	}

	<-p.done

	return nil
}

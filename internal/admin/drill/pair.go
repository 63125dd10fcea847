package drill

import (
	"fmt"
	"log/slog"
	"os"
	"os/exec"
	"slices"
	"sync/atomic"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/forwarder/reporting"
)

// pair is the two forwarder processes that compete for the drill's replication slot. The one that holds
// the slot is the leader. The other is the standby, which takes over when a fault stops the leader.
type pair struct {
	nodes      []*node
	socketDir  string
	newCommand func() *exec.Cmd
	log        *slog.Logger

	// The nodes set these fields from their logs.
	lastLeader atomic.Pointer[node]
	gapFound   atomic.Bool // a forwarder has reported that events are missing from the stream
	failovers  *failoverLog
}

func startPair(newCommand func() *exec.Cmd, failovers *failoverLog, log *slog.Logger) (*pair, error) {
	socketDir, err := os.MkdirTemp("", "outbox-cdc-drill-")
	if err != nil {
		const hint = "set TMPDIR to a writable directory; in a container with a read-only root, mount one at /tmp"

		return nil, fault.NewOperator("", "create a temporary directory", hint, err)
	}

	p := &pair{socketDir: socketDir, newCommand: newCommand, failovers: failovers, log: log}

	for _, name := range []string{"A", "B"} {
		n := &node{name: name, pair: p}
		p.nodes = append(p.nodes, n)

		if err := n.open(socketDir); err != nil {
			p.close()
			return nil, err
		}
	}

	return p, nil
}

// leader returns the node that most recently began streaming, or nil if none has.
func (p *pair) leader() *node {
	return p.lastLeader.Load()
}

func (p *pair) standby() *node {
	if p.leader() == p.nodes[0] {
		return p.nodes[1]
	}

	return p.nodes[0]
}

// ready reports whether one node is streaming and the other is on standby.
func (p *pair) ready() bool {
	if p.leader() == nil {
		return false
	}

	return p.leader().state() == reporting.Streaming && p.standby().state() == reporting.Standby
}

// repair undoes all injected faults, and restarts any process that has exited.
func (p *pair) repair() error {
	for _, n := range p.nodes {
		if err := n.repair(); err != nil {
			return err
		}
	}

	return nil
}

func (p *pair) close() {
	for _, n := range p.nodes {
		n.close()
	}

	_ = os.RemoveAll(p.socketDir) // At worst, an empty temporary directory remains.
}

func (p *pair) String() string {
	return fmt.Sprintf("%s, %s", p.nodes[0], p.nodes[1])
}

// startCommand returns the command that each process of the pair runs.
func (d *drill) startCommand() *exec.Cmd {
	args := []string{"start", "--http", "off"}

	// The operator may promote a standby server that has no slot. With injected faults, however,
	// automatic recovery would hide a loss.
	if !d.cfg.Observe {
		args = append(args, "--recover=false")
	}

	return d.command(args...)
}

// command returns an outbox-cdc command that operates on the drill's temporary outbox.
func (d *drill) command(args ...string) *exec.Cmd {
	outbox := d.sandbox.outbox()
	flags := []string{
		"--slot", outbox.Slot,
		"--state-schema", outbox.StateSchema,
		"--log-format", "json",
	}

	return &exec.Cmd{
		Path: d.executable,
		Args: slices.Concat([]string{d.executable}, args, flags),
		Env:  d.cfg.Environment,
	}
}

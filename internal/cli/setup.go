package cli

import (
	"context"
	"fmt"
	"log/slog"
	"strings"

	urfave "github.com/urfave/cli/v2"

	"github.com/outbox-cdc/outbox-cdc/internal/check"
	"github.com/outbox-cdc/outbox-cdc/internal/config"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/jsadmin"
	"github.com/outbox-cdc/outbox-cdc/internal/setup"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

const setupDescription = `Creates whatever is missing, and is safe to repeat. If an existing object differs, it changes nothing,
prints the difference and exits with 3.
--dry-run prints the SQL, the stream configuration and the grants for a least-privilege role.`

type setupCommand struct {
	setup  setupFlags
	dryRun bool
}

func newSetupCommand() command {
	c := &setupCommand{}

	return command{
		name:             "setup",
		summary:          "create the tables, publication, stream and slot",
		description:      setupDescription,
		flags:            append(c.setup.flags(), dryRunFlag(&c.dryRun)),
		shownCommonFlags: []string{"table", "columns"},
		acceptsJSON:      true,
		run:              c.run,
	}
}

func (c *setupCommand) run(ctx context.Context, inv *invocation) error {
	conns, err := c.setup.connect(ctx, inv.target)
	if err != nil {
		return err
	}
	defer conns.close()

	plan, err := c.setup.plan(ctx, conns, inv.target.outbox)
	if err != nil {
		return err
	}

	// The actions are printed even after a failure, to show which of them were completed.
	text, failure := c.execute(ctx, plan)
	document := map[string]any{
		"actions":  plan.Actions,
		"roles":    setup.RoleSQL(inv.target.outbox, plan.Server.Database),
		"findings": plan.Findings,
		"ok":       failure == nil,
	}
	if err := inv.out.printResult(document, text); err != nil {
		return err
	}

	if !inv.out.json {
		printOtherFindings(inv.out, plan.Findings, failure)
	}

	return failure
}

func (c *setupCommand) execute(ctx context.Context, plan *setup.Plan) (string, error) {
	if c.dryRun {
		return plan.Script(), plan.Fault()
	}

	var text strings.Builder
	err := plan.Apply(ctx, func(action setup.Action) {
		fmt.Fprintf(&text, "%s %s: %s\n", action.Part, action.Name, action.Result)
	})

	return text.String(), err
}

// printOtherFindings prints all findings except the one that Main will print as the failure.
func printOtherFindings(out *console, findings check.Findings, failure error) {
	for _, finding := range findings {
		isFailure := failure != nil && *fault.Classify(finding.Fault()) == *fault.Classify(failure)
		if !isFailure {
			out.printProblem(string(finding.Level), finding.Message, finding.Fix)
		}
	}
}

// setupFlags stores the flags that setup shares with start --setup and dev.
type setupFlags struct {
	noSlot     bool
	noStream   bool
	noFailover bool
	stream     jsadmin.StreamSpec
}

func (s *setupFlags) flags() []urfave.Flag {
	return []urfave.Flag{
		boolFlag(&s.noSlot, "no-slot", "do not create the slot"),
		boolFlag(&s.noStream, "no-stream", "do not create the stream"),
		noFailoverFlag(&s.noFailover),
		valueFlag(&s.stream.Replicas, "replicas", "", between(1, 5),
			"`NUMBER` of stream replicas: 1, 3 or 5 (default: 3 if the cluster and account allow it, else 1)"),
		valueFlag(&s.stream.MaxAge, "max-age", "none", orNone(parseDuration),
			"let the stream discard messages older than `DURATION`"),
		valueFlag(&s.stream.MaxBytes, "max-bytes", "none", orNone(parseSize),
			"let the stream discard its oldest messages when it exceeds `SIZE`"),
	}
}

func (s *setupFlags) connect(ctx context.Context, t *target) (*connections, error) {
	if s.noStream {
		return t.connectPostgres(ctx)
	}

	return t.connectBoth(ctx)
}

func (s *setupFlags) plan(ctx context.Context, conns *connections, outbox config.Outbox) (*setup.Plan, error) {
	stream := s.stream
	stream.Name = outbox.Stream
	stream.Subjects = sink.SubjectsFor(outbox.Subject)

	return setup.NewPlan(ctx, conns.postgres, conns.nats, setup.Options{
		Outbox:     outbox,
		StreamSpec: stream,
		NoStream:   s.noStream,
		NoSlot:     s.noSlot,
		Failover:   !s.noFailover,
	})
}

// apply runs setup as part of another command, and logs its progress instead of printing it.
func (s *setupFlags) apply(ctx context.Context, t *target, log *slog.Logger) error {
	conns, err := s.connect(ctx, t)
	if err != nil {
		return err
	}
	defer conns.close()

	plan, err := s.plan(ctx, conns, t.outbox)
	if err != nil {
		return err
	}

	for _, finding := range plan.Findings.About(fault.ComponentSlot).Warnings() {
		log.Warn("setup", "code", finding.Code, "warning", finding.Message, "hint", finding.Fix)
	}

	return plan.Apply(ctx, func(action setup.Action) {
		log.Info("setup", "part", action.Part, "name", action.Name, "result", action.Result)
	})
}

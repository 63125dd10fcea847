package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strings"

	urfave "github.com/urfave/cli/v2"

	"github.com/outbox-cdc/outbox-cdc/internal/check"
	"github.com/outbox-cdc/outbox-cdc/internal/config"
	"github.com/outbox-cdc/outbox-cdc/internal/connect"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/jsadmin"
	"github.com/outbox-cdc/outbox-cdc/internal/setup"
	"github.com/outbox-cdc/outbox-cdc/relay"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

const setupDescription = `Creates whatever is missing, and is safe to repeat. If an existing object differs, it changes nothing,
prints the difference and exits with 3.
The first setup of a table that has rows requires --backfill or --backfill-where. The chosen rows are
published before newer ones, and the others count as delivered. Later runs keep that choice.
For an existing table that needs more flags, it prints a complete command to review and run.
--dry-run prints the SQL, the stream configuration, the grants for a least-privilege role, and the
message that the newest row would become in --format.`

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
		flags:            append(c.setup.flags(), dryRunFlag(&c.dryRun), formatFlag(&c.setup.format, sink.ParseFormat)),
		shownCommonFlags: []string{"table", "columns", "payload-type", "subject"},
		acceptsJSON:      true,
		run:              c.run,
	}
}

func (c *setupCommand) run(ctx context.Context, inv *invocation) error {
	if err := c.setup.validate(); err != nil {
		return err
	}

	conns, err := c.setup.connect(ctx, inv.target)
	if err != nil {
		return err
	}
	defer conns.Close()

	plan, err := c.setup.plan(ctx, conns, inv.target, inv.log)
	if err != nil {
		return err
	}

	// The actions are printed even after a failure, to show which of them were completed.
	text, failure := c.execute(ctx, plan)
	document := map[string]any{
		"actions":  plan.Actions,
		"roles":    setup.RoleSQL(inv.target.Outbox, plan.Server),
		"findings": inv.out.completeFindings(plan.Findings),
		"preview":  plan.Preview,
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

		if rows := action.Rows; rows != nil {
			fmt.Fprintf(&text, "  rows to publish: %d\n  rows that count as delivered: %d\n", rows.Chosen, rows.Skipped)
		}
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
	noSlot        bool
	noStream      bool
	noFailover    bool
	backfill      setup.Backfill
	backfillWhere setup.Backfill
	stream        jsadmin.StreamSpec

	// format only affects the preview of a dry run.
	format sink.Format
}

func (s *setupFlags) flags() []urfave.Flag {
	return []urfave.Flag{
		valueFlag(&s.backfill, "backfill", "", parseBackfill, "existing `ROWS` that the first setup publishes: all or none"),
		valueFlag(&s.backfillWhere, "backfill-where", "", parseCondition,
			"publish only the existing rows that match `SQL`, such as 'sent_at IS NULL'"),
		boolFlag(&s.noSlot, "no-slot", "do not create the slot"),
		boolFlag(&s.noStream, "no-stream", "do not create the stream"),
		noFailoverFlag(&s.noFailover),
		valueFlag(&s.stream.Subjects, "stream-subjects", "", sink.ParseSubjects,
			"comma-separated `SUBJECTS` of the stream, such as 'order.>' (default: those that --subject can produce)"),
		valueFlag(&s.stream.Replicas, "replicas", "", between(1, config.ReplicasLimit),
			"`NUMBER` of stream replicas: 1, 3 or 5 (default: 3 if the cluster and account allow it, else 1)"),
		valueFlag(&s.stream.MaxAge, "max-age", "none", orNone(parseDuration),
			"let the stream discard messages older than `DURATION`"),
		valueFlag(&s.stream.MaxBytes, "max-bytes", "none", orNone(parseSize),
			"let the stream discard its oldest messages when it exceeds `SIZE`"),
	}
}

func parseBackfill(text string) (setup.Backfill, error) {
	switch text {
	case "all":
		return setup.BackfillAll, nil
	case "none":
		return setup.BackfillNone, nil
	default:
		return "", errors.New("expected all or none")
	}
}

func parseCondition(text string) (setup.Backfill, error) {
	if strings.TrimSpace(text) == "" {
		return "", errors.New("expected an SQL condition")
	}

	return setup.Backfill(text), nil
}

func (s *setupFlags) validate() error {
	if s.backfill != "" && s.backfillWhere != "" {
		return fault.NewUsage("--backfill and --backfill-where are mutually exclusive", "remove one of them")
	}

	return nil
}

func (s *setupFlags) connect(ctx context.Context, t *target) (*connect.Conns, error) {
	if s.noStream {
		return t.ConnectPostgres(ctx)
	}

	return t.ConnectBoth(ctx)
}

func (s *setupFlags) plan(ctx context.Context, conns *connect.Conns, t *target, log *slog.Logger) (*setup.Plan, error) {
	stream := s.stream
	stream.Name = t.Outbox.Stream

	return setup.NewPlan(ctx, conns.Postgres, conns.NATS, setup.Options{
		Outbox:     t.Outbox,
		Command:    t.command,
		Format:     s.format,
		StreamSpec: stream,
		NoStream:   s.noStream,
		NoSlot:     s.noSlot,
		Backfill:   cmp.Or(s.backfill, s.backfillWhere),
		Failover:   !s.noFailover,
		Log:        log,
	})
}

// relayConfig returns the flags as package relay takes them.
func (s *setupFlags) relayConfig() relay.SetupConfig {
	return relay.SetupConfig{
		// The values of --backfill are parsed into conditions too.
		BackfillWhere:  string(cmp.Or(s.backfill, s.backfillWhere)),
		StreamSubjects: s.stream.Subjects,
		Replicas:       s.stream.Replicas,
		MaxAge:         s.stream.MaxAge,
		MaxBytes:       s.stream.MaxBytes,
		NoStream:       s.noStream,
		NoSlot:         s.noSlot,
		NoFailover:     s.noFailover,
	}
}

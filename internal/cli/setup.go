package cli

import (
	"context"
	"fmt"
	"slices"
	"strings"

	urfave "github.com/urfave/cli/v2"

	"github.com/outbox-cdc/outbox-cdc/internal/admin/setup"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

const setupDescription = `Stores the definition of an outbox, creates whatever is missing, and is safe to repeat. It adopts a table,
publication, stream or slot that exists. If one differs, it changes nothing, prints the difference and
exits with 3. Another --slot sets up another outbox.
The definition consists of the flags from --table to --source. Other commands need none of them, and exit
with 2 if one differs from what is stored.
The first setup of a table that has rows requires --backfill or --backfill-where. The chosen rows are
published before newer ones, and the others count as delivered. Later runs keep that choice.
For an existing table that needs more flags, it prints a complete command to review and run.
--grant gives an existing role the privileges of a forwarder, and prints those that you may not grant.
If you may not create the slot, it leaves that to the forwarder.
--dry-run prints SQL for psql, the stream configuration, the grants for a least-privilege role, and the
message that the newest row would become.
--update changes the given --columns, --payload-type, --time-zone, --time-unit, --subject or --format, and
nothing else. --columns replaces the whole mapping. After a rename, it also accepts the new --table or event
ID column. Running forwarders follow within 15 seconds, from one event to the next.`

type setupCommand struct {
	setup  setupFlags
	grant  string
	update bool
	dryRun bool
}

func newSetupCommand() command {
	c := &setupCommand{}
	grantFlag := valueFlag(&c.grant, "grant", "", nonEmptyText, "grant the privileges of a forwarder to `ROLE`")
	updateFlag := boolFlag(&c.update, "update", "change the stored definition")

	return command{
		name:             "setup",
		summary:          "define an outbox, and create its tables, publication, stream and slot",
		description:      setupDescription,
		flags:            append(c.setup.flags(), grantFlag, updateFlag, dryRunFlag(&c.dryRun)),
		shownCommonFlags: definitionFlags(),
		acceptsJSON:      true,
		run:              c.run,

		examples: []example{
			{"Create an outbox whose stream keeps messages for a week", "setup --max-age 7d"},
			{"See what adopting a table of Debezium's would do", "setup --table outbox_event --columns debezium --backfill all --dry-run"},
			{"Give the forwarder's role its privileges", "setup --grant outbox_cdc --no-stream"},
		},
	}
}

func (c *setupCommand) run(ctx context.Context, inv *invocation) error {
	options, err := c.setup.options(inv)
	if err != nil {
		return err
	}
	options.DryRun = c.dryRun
	options.Grant = c.grant

	if c.update {
		return c.runUpdate(ctx, inv, options)
	}

	var text strings.Builder

	plan, failure := inv.app.SetUp(ctx, options, func(action setup.Action) {
		fmt.Fprintf(&text, "%s %s: %s\n", action.Part, action.Name, action.Result)

		if rows := action.Rows; rows != nil {
			fmt.Fprintf(&text, "  rows to publish: %d\n  rows that count as delivered: %d\n", rows.Chosen, rows.Skipped)
		}
	})
	if plan == nil {
		return failure
	}

	if c.dryRun {
		text.WriteString(plan.Script())
	} else if plan.Table != nil && failure == nil {
		text.WriteString(strings.Join(plan.Table.Lines(), "\n") + "\n")
	}

	// The actions are printed even after a failure, to show which of them were completed.
	document := map[string]any{
		"actions":  plan.Actions,
		"roles":    plan.RoleSQL(),
		"findings": plan.Findings,
		"preview":  plan.Preview,
		"table":    plan.Table,
		"ok":       failure == nil,
	}

	isApplied := failure == nil && !c.dryRun
	if isApplied {
		document["remaining_grants"] = plan.RemainingGrants
		document["next"] = plan.NextStep()
	}

	if err := inv.out.printResult(document, text.String()); err != nil {
		return err
	}

	if !inv.out.json {
		// Main prints the last failure.
		for _, finding := range slices.Concat(plan.Findings.Warnings(), plan.EarlierFailures()) {
			inv.out.printProblem(string(finding.Level), finding.Message, finding.Fix)
		}

		if isApplied {
			return inv.out.printResult(nil, c.describeGrants(plan)+"next: "+plan.NextStep()+"\n")
		}
	}

	return failure
}

func (c *setupCommand) describeGrants(plan *setup.Plan) string {
	switch {
	case c.grant == "":
		return ""
	case len(plan.RemainingGrants) == 0:
		return "privileges of " + c.grant + ": granted\n"
	default:
		return "privileges of " + c.grant + ": these remain to be granted\n  " + strings.Join(plan.RemainingGrants, "\n  ") + "\n"
	}
}

func (c *setupCommand) runUpdate(ctx context.Context, inv *invocation, options setup.Options) error {
	// A configuration file may have these for the first setup.
	for _, flag := range inv.typedFlags {
		switch name := flag.Name; name {
		case "replicas", "max-age", "max-bytes":
			return fault.NewUsage("--update changes only the definition, not --"+name, "nats stream edit STREAM")
		case "grant":
			return fault.NewUsage("--update changes only the definition, not privileges", "run setup --grant without --update")
		case "backfill", "backfill-where":
			return fault.NewUsage("--"+name+" applies only to the first setup, not to --update", "outbox-cdc replay --help")
		}
	}

	update, err := inv.app.Update(ctx, options)
	if err != nil {
		return err
	}

	for _, warning := range update.Warnings {
		inv.out.printProblem(string(warning.Level), warning.Message, warning.Fix)
	}

	name := inv.app.Outbox().Slot

	var lines []string
	for _, change := range update.Changes {
		lines = append(lines, fmt.Sprintf("definition %s: --%s %s becomes %s",
			name, change.Setting, definition.QuoteShell(change.Old), definition.QuoteShell(change.New)))
	}
	if len(lines) == 0 {
		lines = []string{"definition " + name + ": unchanged"}
	}

	text := strings.Join(lines, "\n") + "\n"
	if c.dryRun {
		text = "-- " + strings.Join(lines, "\n-- ") + "\n" + update.Script()
	}

	// An empty list must be encoded as [], not as null.
	changes := append([]definition.Difference{}, update.Changes...)

	return inv.out.printResult(map[string]any{"changes": changes, "ok": true}, text)
}

// setupFlags stores the flags that setup shares with start --setup and dev.
type setupFlags struct {
	values        setup.Options
	backfill      string
	backfillWhere string
}

func (s *setupFlags) flags() []urfave.Flag {
	stream := &s.values.StreamSpec

	return []urfave.Flag{
		stringFlag(&s.backfill, "backfill", "existing `ROWS` that the first setup publishes: all or none"),
		valueFlag(&s.backfillWhere, "backfill-where", "", nonEmptyText,
			"publish only the existing rows that match `SQL`, such as 'sent_at IS NULL'"),
		boolFlag(&s.values.NoSlot, "no-slot", "do not create the slot"),
		boolFlag(&s.values.NoStream, "no-stream", "do not create the stream"),
		noFailoverFlag(&s.values.NoFailover),
		valueFlag(&stream.Subjects, "stream-subjects", "", sink.ParseSubjects,
			"comma-separated `SUBJECTS` of the stream, such as 'order.>' (default: those that --subject can produce)"),
		valueFlag(&stream.Replicas, "replicas", "", parseCount,
			"`NUMBER` of stream replicas: 1, 3 or 5 (default: 3 if the cluster and account allow it, else 1)"),
		valueFlag(&stream.MaxAge, "max-age", "none", orNone(parseDuration),
			"let the stream discard messages older than `DURATION`"),
		valueFlag(&stream.MaxBytes, "max-bytes", "none", orNone(parseSize),
			"let the stream discard its oldest messages when it exceeds `SIZE`"),
	}
}

func (s *setupFlags) options(inv *invocation) (options setup.Options, err error) {
	options = s.values

	// The definition supplies the other flags of a suggested command, but omits a stream that has the default name.
	setupOnly := new(setupFlags).flags()

	for _, flag := range inv.typedFlags {
		if findFlag(setupOnly, flag.Name) != nil || slices.Contains([]string{"dry-run", "grant", definition.SettingStream}, flag.Name) {
			options.TypedFlags = append(options.TypedFlags, flag)
		}
	}

	options.Backfill, err = setup.ParseBackfill(s.backfill, s.backfillWhere)

	return options, err
}

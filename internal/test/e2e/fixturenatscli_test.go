package e2e

import (
	"flag"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// printingNATS replaces the nats CLI with a shell function that prints its arguments.
const printingNATS = `nats() { local IFS=$'\t'; echo "$*"; }` + "\n"

// nextNATS runs a block of nats CLI commands. The tests do not require that program, so the shell
// only expands each command, which is then applied with nats.go.
func (r *runbook) nextNATS() {
	r.tb.Helper()

	r.blocks[0].code = printingNATS + r.blocks[0].code
	shell := r.begin()
	shell.WaitExit(0, testenv.Timeout)

	for line := range strings.Lines(shell.Stdout()) {
		args := strings.Split(strings.TrimSuffix(line, "\n"), "\t")
		if err := r.applyNATS(args); err != nil {
			r.tb.Fatalf("nats %q: %v", args, err)
		}
	}
}

// nextNATSConfig returns a block of nats-server configuration.
func (r *runbook) nextNATSConfig() string {
	block := r.blocks[0]
	r.blocks = r.blocks[1:]

	return block.code
}

// natsCommand is a command line of the nats CLI.
type natsCommand struct {
	// words are the arguments before the first flag, such as: consumer add STREAM NAME.
	words []string

	subjects   string
	transform  jetstream.SubjectTransformConfig
	filters    []string
	maxPending int
}

// parseNATS accepts only flags that the nats CLI has.
func parseNATS(args []string) (c natsCommand, err error) {
	flags := flag.NewFlagSet("nats", flag.ContinueOnError)
	flags.StringVar(&c.subjects, "subjects", "", "")
	flags.StringVar(&c.transform.Source, "transform-source", "", "")
	flags.StringVar(&c.transform.Destination, "transform-destination", "", "")
	flags.IntVar(&c.maxPending, "max-pending", 0, "")
	flags.Func("filter", "", func(subject string) error {
		c.filters = append(c.filters, subject)
		return nil
	})

	// These flags suppress prompts.
	for _, name := range []string{"force", "defaults", "pull"} {
		flags.Bool(name, false, "")
	}

	firstFlag := slices.IndexFunc(args, func(arg string) bool { return strings.HasPrefix(arg, "--") })
	if firstFlag < 0 {
		firstFlag = len(args)
	}

	c.words = args[:firstFlag]
	err = flags.Parse(args[firstFlag:])

	return c, err
}

func (o *outbox) applyNATS(args []string) error {
	c, err := parseNATS(args)
	if err != nil {
		return err
	}
	if c.words[2] != o.stream {
		return fmt.Errorf("the stream is %s, want %s", c.words[2], o.stream)
	}

	ctx := testenv.Context(o.tb, testenv.Timeout)
	stream := o.openStream()

	switch name := c.words[0] + " " + c.words[1]; name {
	case "stream edit":
		o.updateStream(c.editStream)
		return nil

	case "consumer add":
		cfg := jetstream.ConsumerConfig{Durable: c.words[3], FilterSubjects: c.filters, MaxAckPending: c.maxPending}
		_, err := stream.CreateConsumer(ctx, cfg)
		return err

	case "consumer edit":
		_, err := stream.UpdateConsumer(ctx, jetstream.ConsumerConfig{Durable: c.words[3], FilterSubjects: c.filters})
		return err

	case "consumer pause":
		duration, err := time.ParseDuration(c.words[4])
		if err != nil {
			return err
		}

		_, err = stream.PauseConsumer(ctx, c.words[3], time.Now().Add(duration))
		return err

	case "consumer resume":
		_, err := stream.ResumeConsumer(ctx, c.words[3])
		return err

	default:
		return fmt.Errorf("unsupported command: %s", name)
	}
}

func (c natsCommand) editStream(cfg *jetstream.StreamConfig) {
	if c.subjects != "" {
		cfg.Subjects = strings.Split(c.subjects, ",")
	}
	if c.transform.Source != "" {
		cfg.SubjectTransform = &c.transform
	}
}

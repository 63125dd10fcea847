package e2e

import (
	"cmp"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// This file runs the code blocks of the documentation, including those for the nats CLI. They need
// servers that have the roles of docs/guides/production.md; see NewProductionServers.

// Runbook is a section of the documentation. A test must run all of its code blocks, in order.
type Runbook struct {
	*Outbox

	// Blocks are the code blocks that have not been run yet.
	Blocks []CodeBlock
}

var (
	fencedCode      = regexp.MustCompile("(?s)```(sh|sql|nats-conf|pg-hba)\n(.*?)```")
	exitCodeComment = regexp.MustCompile(`# exit code (\d).*`)

	// sqlLogin matches the comment in which a block of SQL says who runs it.
	sqlLogin = regexp.MustCompile(`-- As the .*: psql ("\$\w+")`)
)

type CodeBlock struct{ Language, Code string }

// script converts the block for bash -e. Each command must exit with 0, or with the code given in
// its "# exit code N" comment. SQL runs as the forwarder, unless its comment names another login.
func (b CodeBlock) script() string {
	script := b.Code
	if b.Language == "sql" {
		url := cmp.Or(Submatch(sqlLogin, script), `"$DATABASE_URL"`)
		script = "psql -X -v ON_ERROR_STOP=1 " + url + " <<'END'\n" + script + "\nEND"
	}
	script = exitCodeComment.ReplaceAllString(script, `&& exit 9 || [ $$? = $1 ]`)

	// The forwarder replaces the shell, so that the test's cleanup terminates it.
	return strings.Replace(script, "outbox-cdc start", "exec outbox-cdc start", 1)
}

// Runbook reads a section of a page in docs. The test fails if it leaves a code block unexecuted.
func (o *Outbox) Runbook(page, title string) *Runbook {
	o.TB.Helper()

	r := &Runbook{Outbox: o, Blocks: ReadCodeBlocks(o.TB, page, title)}

	o.TB.Cleanup(func() {
		if len(r.Blocks) > 0 {
			o.TB.Errorf("a code block of %q was not run:\n%s", title, r.Blocks[0].Code)
		}
	})

	return r
}

func ReadCodeBlocks(tb testing.TB, page, title string) (blocks []CodeBlock) {
	tb.Helper()

	text, err := os.ReadFile("../../../../docs/" + page + ".md")
	if err != nil {
		tb.Fatal(err)
	}

	heading := regexp.MustCompile(`\n(##+) ` + regexp.QuoteMeta(title) + `\n`).FindStringSubmatch(string(text))
	if heading == nil {
		tb.Fatalf("%s has no section %q", page, title)
	}

	// The section ends at the next heading of its own level, or of the top one.
	_, section, _ := strings.Cut(string(text), heading[0])
	section, _, _ = strings.Cut(section, "\n"+heading[1]+" ")
	section, _, _ = strings.Cut(section, "\n## ")

	for _, match := range fencedCode.FindAllStringSubmatch(section, -1) {
		blocks = append(blocks, CodeBlock{Language: match[1], Code: match[2]})
	}

	return blocks
}

// Begin starts the next block without waiting for it.
func (r *Runbook) Begin(env ...string) *testenv.Program {
	r.TB.Helper()

	block := r.Blocks[0]
	r.Blocks = r.Blocks[1:]

	defaults := []string{"PATH=" + filepath.Dir(testenv.Binary(r.TB)) + ":" + os.Getenv("PATH"), "OUTBOX_CDC_HTTP=off"}

	return testenv.RunCommand(r.TB, testenv.Command{
		Path: "bash",
		Args: []string{"-euxc", block.script()},
		Env:  slices.Concat(documentedURLs(r.TB, r.DatabaseURL, r.NATSURL), defaults, r.Env, env),
	})
}

// Next runs the next block to completion.
func (r *Runbook) Next(env ...string) {
	r.TB.Helper()
	r.Begin(env...).WaitExit(0, 4*testenv.Timeout)
}

// Rest runs all remaining blocks.
func (r *Runbook) Rest(env ...string) {
	r.TB.Helper()

	for len(r.Blocks) > 0 {
		r.Next(env...)
	}
}

// printingNATS replaces the nats CLI with a shell function that prints its URL and its arguments.
const printingNATS = `nats() { local IFS=$'\t'; echo "$NATS_URL$IFS$*"; }` + "\n"

// NextNATS runs a block of nats CLI commands. The tests do not require that program, so the shell
// only expands each command, which is then applied with nats.go.
func (r *Runbook) NextNATS(env ...string) {
	r.TB.Helper()

	r.Blocks[0].Code = printingNATS + r.Blocks[0].Code
	shell := r.Begin(env...)
	shell.WaitExit(0, testenv.Timeout)

	for line := range strings.Lines(shell.Stdout()) {
		fields := strings.Split(strings.TrimSuffix(line, "\n"), "\t")
		args := fields[1:]

		user := *r.Outbox
		user.NATSURL = fields[0]

		if err := user.applyNATS(args); err != nil {
			r.TB.Fatalf("nats %q: %v", args, err)
		}
	}
}

// NextNATSConfig returns a block of nats-server configuration.
func (r *Runbook) NextNATSConfig() string {
	block := r.Blocks[0]
	r.Blocks = r.Blocks[1:]

	return block.Code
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

func (o *Outbox) applyNATS(args []string) error {
	c, err := parseNATS(args)
	if err != nil {
		return err
	}
	if c.words[2] != o.Stream {
		return fmt.Errorf("the stream is %s, want %s", c.words[2], o.Stream)
	}

	ctx := testenv.Context(o.TB, testenv.Timeout)
	stream := o.OpenStream()

	switch name := c.words[0] + " " + c.words[1]; name {
	case "stream edit":
		o.UpdateStream(c.editStream)
		return nil

	case "stream rmm":
		sequence, err := strconv.ParseUint(c.words[3], 10, 64)
		if err != nil {
			return err
		}

		return stream.SecureDeleteMsg(ctx, sequence)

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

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
// servers that have the roles of docs/guides/production.md; see newProductionServers.

// runbook is a section of the documentation. A test must run all of its code blocks, in order.
type runbook struct {
	*outbox

	// blocks are the code blocks that have not been run yet.
	blocks []codeBlock
}

var (
	fencedCode      = regexp.MustCompile("(?s)```(sh|sql|nats-conf|pg-hba)\n(.*?)```")
	exitCodeComment = regexp.MustCompile(`# exit code (\d).*`)

	// sqlLogin matches the comment in which a block of SQL says who runs it.
	sqlLogin = regexp.MustCompile(`-- As the .*: psql ("\$\w+")`)
)

type codeBlock struct{ language, code string }

// script converts the block for bash -e. Each command must exit with 0, or with the code given in
// its "# exit code N" comment. SQL runs as the forwarder, unless its comment names another login.
func (b codeBlock) script() string {
	script := b.code
	if b.language == "sql" {
		url := cmp.Or(submatch(sqlLogin, script), `"$DATABASE_URL"`)
		script = "psql -X -v ON_ERROR_STOP=1 " + url + " <<'END'\n" + script + "\nEND"
	}
	script = exitCodeComment.ReplaceAllString(script, `&& exit 9 || [ $$? = $1 ]`)

	// The forwarder replaces the shell, so that the test's cleanup terminates it.
	return strings.Replace(script, "outbox-cdc start", "exec outbox-cdc start", 1)
}

// runbook reads a section of a page in docs. The test fails if it leaves a code block unexecuted.
func (o *outbox) runbook(page, title string) *runbook {
	o.tb.Helper()

	r := &runbook{outbox: o, blocks: readCodeBlocks(o.tb, page, title)}

	o.tb.Cleanup(func() {
		if len(r.blocks) > 0 {
			o.tb.Errorf("a code block of %q was not run:\n%s", title, r.blocks[0].code)
		}
	})

	return r
}

func readCodeBlocks(tb testing.TB, page, title string) (blocks []codeBlock) {
	tb.Helper()

	text, err := os.ReadFile("../../../docs/" + page + ".md")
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
		blocks = append(blocks, codeBlock{language: match[1], code: match[2]})
	}

	return blocks
}

// begin starts the next block without waiting for it.
func (r *runbook) begin(env ...string) *testenv.Program {
	r.tb.Helper()

	block := r.blocks[0]
	r.blocks = r.blocks[1:]

	defaults := []string{"PATH=" + filepath.Dir(testenv.Binary(r.tb)) + ":" + os.Getenv("PATH"), "OUTBOX_CDC_HTTP=off"}

	return testenv.RunCommand(r.tb, testenv.Command{
		Path: "bash",
		Args: []string{"-euxc", block.script()},
		Env:  slices.Concat(documentedURLs(r.tb, r.databaseURL, r.natsURL), defaults, r.env, env),
	})
}

// next runs the next block to completion.
func (r *runbook) next(env ...string) {
	r.tb.Helper()
	r.begin(env...).WaitExit(0, 4*testenv.Timeout)
}

// rest runs all remaining blocks.
func (r *runbook) rest(env ...string) {
	r.tb.Helper()

	for len(r.blocks) > 0 {
		r.next(env...)
	}
}

// printingNATS replaces the nats CLI with a shell function that prints its URL and its arguments.
const printingNATS = `nats() { local IFS=$'\t'; echo "$NATS_URL$IFS$*"; }` + "\n"

// nextNATS runs a block of nats CLI commands. The tests do not require that program, so the shell
// only expands each command, which is then applied with nats.go.
func (r *runbook) nextNATS(env ...string) {
	r.tb.Helper()

	r.blocks[0].code = printingNATS + r.blocks[0].code
	shell := r.begin(env...)
	shell.WaitExit(0, testenv.Timeout)

	for line := range strings.Lines(shell.Stdout()) {
		fields := strings.Split(strings.TrimSuffix(line, "\n"), "\t")
		args := fields[1:]

		user := *r.outbox
		user.natsURL = fields[0]

		if err := user.applyNATS(args); err != nil {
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

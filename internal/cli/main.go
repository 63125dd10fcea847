package cli

import (
	"context"
	"errors"
	"os"
	"os/signal"
	"runtime/debug"
	"syscall"
	"time"

	"github.com/jackc/pgerrcode"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// signalDebounce is how long a repeated signal is ignored, because timeout(1) sends its signal twice.
const signalDebounce = 100 * time.Millisecond

// gcPercent applies unless GOGC is set. Rows that are published from the table leave much garbage, which
// Go's default of 100 would let grow to the size of all events in flight.
const gcPercent = 70

// Main runs the program and returns its exit code.
func Main() int {
	if os.Getenv("GOGC") == "" {
		debug.SetGCPercent(gcPercent)
	}

	out := &console{
		stdout: os.Stdout,
		stderr: os.Stderr,

		// The format also applies to errors that occur before the environment is read.
		logFormat: os.Getenv(envName("log-format")),
	}

	err := runUntilSignal(func(ctx context.Context) error {
		program := newProgram(out, commands())
		args := isolateHelp(program, translateHelp(allowCompletion(os.Args)))

		return program.RunContext(ctx, moveCommonFlags(program, args))
	})
	if err != nil {
		out.printFatal(err)
	}

	return fault.ExitCode(err)
}

// commands returns all commands, in the order in which --help lists them.
func commands() []section {
	return []section{
		{"Daily commands", []command{
			newStartCommand(),
			newStatusCommand(),
			newShowCommand(),
			newTailCommand(),
			newWaitCommand(),
		}},
		{"Setup commands", []command{
			newSetupCommand(),
			newCheckCommand(),
			newSlotCommand(),
			newPublicationCommand(),
			newMigrateCommand(),
			newUninstallCommand(),
		}},
		{"Repair commands", []command{
			newVerifyCommand(),
			newRecoverCommand(),
			newDeadLetterCommand(),
			newReplayCommand(),
			newAcceptCommand(),
		}},
		{"Other commands", []command{
			newDevCommand(),
			newDrillCommand(),
			newPruneCommand(),
			newCompletionCommand(),
			newVersionCommand(),
		}},
	}
}

// runUntilSignal cancels the context of work at the first SIGINT or SIGTERM. At the second, it
// returns without waiting for work.
func runUntilSignal(work func(context.Context) error) error {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()

	signals := make(chan os.Signal, 1)
	signal.Notify(signals, os.Interrupt, syscall.SIGTERM)

	done := make(chan error, 1)
	go func() { done <- work(ctx) }()

	var firstSignalAt time.Time
	for {
		select {
		case err := <-done:
			if ctx.Err() != nil && isCancellation(err) {
				return fault.NewTransient("interrupted by a signal", "run the command again", nil)
			}

			return err

		case <-signals:
			if firstSignalAt.IsZero() {
				firstSignalAt = time.Now()
				cancel()
			} else if time.Since(firstSignalAt) > signalDebounce {
				return fault.NewTransient("", "nothing is lost: the next forwarder resumes from the slot", fault.ErrForcedShutdown)
			}
		}
	}
}

func isCancellation(err error) bool {
	return errors.Is(err, context.Canceled) || pg.SQLState(err) == pgerrcode.QueryCanceled
}

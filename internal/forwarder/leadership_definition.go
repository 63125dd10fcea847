package forwarder

import (
	"context"
	"errors"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// A session has one definition from its start to its end. It verifies that definition once it holds the
// slot, and ends when it changes. The next session continues from the high-water mark as after any other,
// so a change takes effect between two events, and no forwarder can go back to the former definition.

// errRedefined ends a session whose definition is no longer the stored one.
var errRedefined = fault.NewTransient("the definition of the outbox has changed", "", nil)

// define makes outbox the definition of the next sessions. It must not be called while one is
// running.
func (f *Forwarder) define(outbox definition.Outbox) error {
	template, err := sink.ParseTemplate(outbox.Subject, outbox.Columns)
	if err != nil {
		return fault.NewUsage("--subject: "+err.Error(), "")
	}

	f.cfg.Outbox = outbox
	f.template = template
	f.report.hints.setOutbox(outbox)

	return nil
}

// forward runs sessions until one ends in an error that a change of the definition does not explain.
func (f *Forwarder) forward(ctx context.Context) error {
	for {
		sessionErr := f.runWithRecovery(ctx)
		if ctx.Err() != nil || isPostgresOutage(sessionErr) {
			return sessionErr
		}

		// The session may have failed only because its definition is obsolete, as when the stream that it
		// names has been deleted after setup --update.
		current, err := f.setup.readDefinition(ctx)
		if fault.Is(err, fault.CodeOutboxRemoved) {
			return err
		}

		differences := definition.Differences(f.cfg.Outbox, current)
		if err != nil || len(differences) == 0 {
			return sessionErr
		}

		if err := f.define(current); err != nil {
			return err
		}

		for _, d := range differences {
			f.log.Info("definition changed", "setting", d.Setting, "from", d.Old, "to", d.New)
		}
	}
}

// isPostgresOutage reports whether a session has ended in a transient failure that is not one of
// NATS. PostgreSQL is then probably unreachable, and reading the definition would only delay the next
// attempt.
func isPostgresOutage(err error) bool {
	if !fault.IsTransient(err) || errors.Is(err, errRedefined) {
		return false
	}

	component := fault.Classify(err).Code.Component()

	return component != fault.ComponentNATS && component != fault.ComponentStream
}

// verifyDefinition returns errRedefined unless the stored definition is that of the session.
func (f *Forwarder) verifyDefinition(ctx context.Context) error {
	current, err := f.setup.readDefinition(ctx)
	if err != nil {
		return err
	}

	return compareDefinitions(f.cfg.Outbox, current)
}

func compareDefinitions(used, stored definition.Outbox) error {
	if len(definition.Differences(used, stored)) > 0 {
		return errRedefined
	}

	return nil
}

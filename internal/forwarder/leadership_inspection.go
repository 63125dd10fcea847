package forwarder

import (
	"context"
	"errors"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/store/outboxtable"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// Inspection is the setup of the outbox in PostgreSQL at one time.
//
// The setup can break while a forwarder runs, as when an operator drops the publication. A forwarder
// checks it only before it stands by or acquires the slot. From then on, it relies on its caller to
// pass it inspections through [Forwarder.Review].
type Inspection struct {
	// At is when the inspection began.
	At time.Time

	// Err is why it could not be made. Outbox, Findings and Fingerprint are then not valid.
	Err error

	// IsShuttingDown means that Err is due to a shutdown of the primary.
	IsShuttingDown bool

	Outbox      definition.Outbox
	Findings    rules.Findings
	Fingerprint outboxtable.Fingerprint
}

// inspections holds the newest one that has not been received.
type inspections chan Inspection

// Review makes the forwarder give up the slot, or its readiness to take over, if an inspection shows that the
// definition has changed or that events could be missed. It should be called every few seconds, from one
// goroutine. It does not block.
func (f *Forwarder) Review(inspection Inspection) {
	select {
	case <-f.inspections:
	default:
	}

	f.inspections <- inspection
}

var errShuttingDown = &fault.Error{Class: fault.Transient, Code: fault.CodePostgresUnreachable, What: "PostgreSQL is shutting down"}

// fault returns what keeps a forwarder from going on with a definition, or nil.
func (i Inspection) fault(used definition.Outbox) error {
	if i.Err == nil {
		if err := compareDefinitions(used, i.Outbox); err != nil {
			return err
		}

		return i.Findings.Fault()
	}

	// A server that shuts down refuses ordinary connections first, and then waits for its WAL sender.
	// The session ends, so that it does not hold the shutdown up.
	if i.IsShuttingDown {
		return errShuttingDown
	}

	switch fault.Classify(i.Err).Code {
	case fault.CodeOutboxRemoved, fault.CodeDefinitionInvalid, fault.CodeSchemaPrivileges:
		return i.Err
	default:
		// Being unable to check is no reason to stop delivery.
		return nil
	}
}

// watchSetup blocks until an inspection requires the session to end. It returns nil when ctx is canceled.
func (s *session) watchSetup(ctx context.Context) error {
	for {
		select {
		case <-ctx.Done():
			return nil

		case inspection := <-s.inspections:
			if inspection.At.Before(s.startedAt) {
				continue
			}

			// A missing privilege on the receipts does not end the session: events are still
			// published, and the receipt writer reports the problem.
			if err := inspection.fault(s.cfg.Outbox); err != nil && !fault.Is(err, fault.CodeReceiptPrivileges) {
				return err
			}

			if inspection.Err == nil && inspection.Fingerprint != s.fingerprint {
				return errPublicationChanged
			}
		}
	}
}

// faultSince returns the fault of the pending inspection. It returns nil if none is pending, or if
// that one began before the given time and is thus older than the caller's own check.
func (c inspections) faultSince(at time.Time, used definition.Outbox) error {
	select {
	case inspection := <-c:
		if !inspection.At.Before(at) {
			return inspection.fault(used)
		}
	default:
	}

	return nil
}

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

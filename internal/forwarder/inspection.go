package forwarder

import (
	"context"
	"time"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/reconcile/identity"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/store/outboxtable"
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

// inspections is a channel of capacity one that holds the newest unprocessed Inspection.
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

			// A missing privilege to record deliveries does not end the session: events are still
			// published, and the [ledgerMonitor] reports the problem.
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

// errPublicationChanged ends a session whose slot may be missing rows.
var errPublicationChanged = &fault.Error{Class: fault.Transient, Code: fault.CodePublicationChanged, What: "the publication or the type of the event ID has changed"}

// checkRelation is called when the slot describes a table, which it does before the first row after
// any change of the table or the publication.
//
// Say that the table was out of the publication while A was inserted, and is back when B is. Ending
// the session before B lets the next one find A and publish it first. If the fingerprint cannot be
// read, delivery continues, and watchSetup notices the change.
func (s *session) checkRelation(ctx context.Context, oid uint32, name decode.TableName) error {
	// If the table has been replaced, the first row of the new one ends the events of the former one.
	// Rows from before its rename do not count: the former table was still in use then.
	isNewTable := oid == s.fingerprint.TableOID && name == s.cfg.Table
	if isNewTable && s.reader.formerTableLSN != tableNotReplaced {
		return errFormerTableEnded
	}

	current, err := s.table.readFingerprint(ctx)
	if err == nil && current != s.fingerprint {
		return errPublicationChanged
	}

	return nil
}

// sqlSetupChecker is the setupChecker that queries PostgreSQL.
//
// Say that an operator removes the outbox table from the publication. The slot keeps working, but
// passes new rows without sending them. So a forwarder checks the setup before it stands by or
// acquires the slot, and a new leader checks that the database is the one that has filled the stream.
type sqlSetupChecker struct {
	db     *pg.Pool
	outbox *definition.Outbox
}

func (c *sqlSetupChecker) readDefinition(ctx context.Context) (definition.Outbox, error) {
	ctx, cancel := context.WithTimeout(ctx, sqlTimeout)
	defer cancel()

	return query(ctx, c.db.Shared, func(conn *pg.Conn) (definition.Outbox, error) {
		return definition.Reload(ctx, conn, *c.outbox)
	})
}

// checkSetup applies package rules to the definition that the session uses. It first makes sure that
// this is still the stored one: after setup --update, the rules would report on an obsolete
// definition.
//
// The rules take many statements, so they get more time than the sqlTimeout of a single one.
func (c *sqlSetupChecker) checkSetup(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, connectTimeout)
	defer cancel()

	return c.db.Shared(ctx, func(conn *pg.Conn) error {
		current, err := definition.Reload(ctx, conn, *c.outbox)
		if err != nil {
			return err
		}

		if err := compareDefinitions(*c.outbox, current); err != nil {
			return err
		}

		findings, err := rules.Run(ctx, conn, *c.outbox)
		if err != nil {
			return err
		}

		return findings.Fault()
	})
}

// checkIdentity has no timeout, because it may have to read much of the stream.
func (c *sqlSetupChecker) checkIdentity(ctx context.Context, stream streamReader, opts identity.Options) error {
	return c.db.Shared(ctx, func(conn *pg.Conn) error {
		return identity.Check(ctx, conn, stream, *c.outbox, opts)
	})
}

package app

import (
	"context"
	"sync/atomic"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
)

// Each operation begins with a loader, which finds the definition of the outbox that the request
// means: the one that --slot names, or else the one with the default name. The loaders differ mainly
// in what they do if that is not stored. They fail, or they propose the definition that setup would
// store:
//
//	               no outbox   only others,     only others,
//	               is stored   without --slot   with --slot    used by
//	loadStored     fails       fails            fails          start, recover and most others
//	loadOrPropose  proposes    fails            fails          check, publication
//	loadIfDefined  proposes    proposes         fails          migrate, [App.Definition]
//	loadForSetup   proposes    proposes         proposes       setup
//
// loadMigrated and loadForRemoval fail like loadStored.

// loader determines the definition that an operation works with.
type loader func(context.Context, *pg.Conn) (definition.Outbox, error)

// selector has the loaders, and remembers which outbox they have found.
type selector struct {
	request definition.Request

	// selected is nil until a stored definition has been loaded. From then on the request no longer
	// matters, so that a running process follows an update and ignores a second outbox.
	selected atomic.Pointer[definition.Outbox]

	// defined is nil until an outbox has been selected. It lists the outboxes that the state schema
	// had at that time.
	defined atomic.Pointer[[]definition.Outbox]
}

// loadStored requires an outbox that is set up, and that is not being removed.
func (s *selector) loadStored(ctx context.Context, conn *pg.Conn) (definition.Outbox, error) {
	if selected := s.selected.Load(); selected != nil {
		return definition.Reload(ctx, conn, *selected)
	}

	outbox, err := s.selectOutbox(ctx, conn, s.request)
	if err != nil {
		return outbox, err
	}

	return outbox, definition.RefuseUnusable(outbox)
}

// loadMigrated also requires a state schema of the current version. It is for the operations that do
// not evaluate the rules themselves, and would otherwise fail at a missing table or column.
func (s *selector) loadMigrated(ctx context.Context, conn *pg.Conn) (definition.Outbox, error) {
	outbox, err := s.loadStored(ctx, conn)
	if err != nil {
		return outbox, err
	}

	schema, err := catalog.ReadOutboxSchema(ctx, conn, outbox)
	if err != nil {
		return outbox, err
	}

	return outbox, rules.Schema(schema, outbox.Command("migrate up")).Fault()
}

// loadOrPropose is for work that also makes sense before the first setup.
func (s *selector) loadOrPropose(ctx context.Context, conn *pg.Conn) (definition.Outbox, error) {
	outbox, err := s.loadStored(ctx, conn)
	if fault.Is(err, fault.CodeNotSetUp) {
		return s.propose(ctx, conn)
	}

	return outbox, err
}

// loadIfDefined is for work that needs no outbox, such as migrating the state schema. A name that the
// request gives must still be right.
func (s *selector) loadIfDefined(ctx context.Context, conn *pg.Conn) (definition.Outbox, error) {
	outbox, err := s.loadOrPropose(ctx, conn)
	if fault.Is(err, fault.CodeOutboxUnknown) && s.request.Slot == "" {
		return s.propose(ctx, conn)
	}

	return outbox, err
}

// loadForSetup also proposes an outbox whose name is new, which is how a second one is added.
func (s *selector) loadForSetup(ctx context.Context, conn *pg.Conn) (definition.Outbox, error) {
	if err := s.checkStateOwner(ctx, conn); err != nil {
		return definition.Outbox{}, err
	}

	outbox, err := s.loadOrPropose(ctx, conn)
	if fault.Is(err, fault.CodeOutboxUnknown) {
		return s.propose(ctx, conn)
	}

	return outbox, err
}

// loadForRemoval also accepts an outbox whose uninstall was interrupted. With several outboxes it
// requires a name: whoever forgets --slot may not mean the default one.
func (s *selector) loadForRemoval(ctx context.Context, conn *pg.Conn) (definition.Outbox, error) {
	request := s.request

	outboxes, err := definition.List(ctx, conn, request.Schema())
	if err != nil {
		return definition.Outbox{}, err
	}

	if len(outboxes) > 1 && request.Slot == "" {
		return definition.Outbox{}, definition.AmbiguityError(outboxes)
	}

	return s.selectOutbox(ctx, conn, request)
}

// selectOutbox returns the stored outbox that a request means, even if that is being removed, and
// remembers it for later operations.
func (s *selector) selectOutbox(ctx context.Context, conn *pg.Conn, request definition.Request) (definition.Outbox, error) {
	outboxes, err := definition.List(ctx, conn, request.Schema())
	if err != nil {
		return definition.Outbox{}, err
	}

	outbox, err := definition.Select(outboxes, request)
	if err != nil {
		return definition.Outbox{}, err
	}

	s.selected.CompareAndSwap(nil, &outbox)
	s.defined.Store(&outboxes)

	return outbox, nil
}

// propose returns the definition that setup would store.
func (s *selector) propose(ctx context.Context, conn *pg.Conn) (outbox definition.Outbox, err error) {
	outbox = s.request.Propose()
	if err := outbox.Validate(); err != nil {
		return outbox, err
	}

	if outbox.Table, err = catalog.ResolveTable(ctx, conn, outbox.Table); err != nil {
		return outbox, err
	}

	return outbox, catalog.CheckStateOwner(ctx, conn, outbox)
}

// checkStateOwner must precede a command that typically runs with an administrator's privileges. Any
// role that may create a schema could create the state schema first, with a view or a trigger that
// calls a function of its own. Setup would then run that function as the administrator.
//
// The owner of the outbox table is trusted, so that table has to come from the request. A stored
// definition could be the attacker's too, and name a table that the attacker owns.
func (s *selector) checkStateOwner(ctx context.Context, conn *pg.Conn) (err error) {
	outbox := s.request.Propose()
	if outbox.Table, err = catalog.ResolveTable(ctx, conn, outbox.Table); err != nil {
		return err
	}

	return catalog.CheckStateOwner(ctx, conn, outbox)
}

package app

import (
	"context"
	"sync/atomic"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
)

// selector finds the definition of the outbox that the user means. A database can store several
// definitions. The request, which holds the user's flags, selects the one that --slot names, or else
// the one with the default name.
type selector struct {
	request definition.Request

	// selected is nil until a stored definition has been loaded. From then on the request no longer
	// matters, so that a running process follows an update and ignores a second outbox.
	selected atomic.Pointer[definition.Outbox]

	// defined is nil until an outbox has been selected. It lists the outboxes that the state schema
	// had at that time.
	defined atomic.Pointer[[]definition.Outbox]
}

// loader returns the definition that an operation works with.
type loader func(context.Context, *pg.Conn) (definition.Outbox, error)

// loadStored is the usual loader. It fails unless the outbox is set up and is not being uninstalled.
func (s *selector) loadStored(ctx context.Context, conn *pg.Conn) (definition.Outbox, error) {
	if selected := s.selected.Load(); selected != nil {
		return definition.Reload(ctx, conn, *selected)
	}

	outbox, err := s.selectAndRemember(ctx, conn, s.request)
	if err != nil {
		return outbox, err
	}

	return outbox, definition.RefuseUnusable(outbox)
}

// proposalRule says when an operation may work on an outbox that has not been set up.
type proposalRule uint8

const (
	// ifNoOutbox applies only before the first setup, as when check is run in advance.
	ifNoOutbox proposalRule = iota

	// ifUnnamed also applies if other outboxes exist, unless --slot is given. A migration needs no
	// particular outbox, but a misspelled name is still an error.
	ifUnnamed

	// ifMissing applies to any name, which is how setup adds a second outbox.
	ifMissing
)

// loadOrPropose returns a loader that is like loadStored, but falls back to the definition that setup
// would store, if the rule allows that.
func (s *selector) loadOrPropose(rule proposalRule) loader {
	allowsOthers := rule == ifMissing || (rule == ifUnnamed && s.request.Slot == "")

	return func(ctx context.Context, conn *pg.Conn) (definition.Outbox, error) {
		outbox, err := s.loadStored(ctx, conn)
		if fault.Is(err, fault.CodeNotSetUp) || (allowsOthers && fault.Is(err, fault.CodeOutboxUnknown)) {
			return s.propose(ctx, conn)
		}

		return outbox, err
	}
}

// selectAndRemember returns the stored outbox that a request means, even if that is being removed, and
// remembers it for later operations.
func (s *selector) selectAndRemember(ctx context.Context, conn *pg.Conn, request definition.Request) (definition.Outbox, error) {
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
func (s *selector) propose(ctx context.Context, conn *pg.Conn) (definition.Outbox, error) {
	outbox := s.request.Propose()
	if err := outbox.Validate(); err != nil {
		return outbox, err
	}

	outbox, err := s.resolveRequest(ctx, conn)
	if err != nil {
		return outbox, err
	}

	return outbox, catalog.CheckStateOwner(ctx, conn, outbox)
}

// resolveRequest completes the request with the defaults, and with the schema of its table.
func (s *selector) resolveRequest(ctx context.Context, conn *pg.Conn) (outbox definition.Outbox, err error) {
	outbox = s.request.Propose()
	outbox.Table, err = catalog.ResolveTable(ctx, conn, outbox.Table)

	// The schema of the archive defaults to the one that has just been resolved.
	return definition.Request{}.Apply(outbox), err
}

// checkStateOwner must precede a command that typically runs with an administrator's privileges. Any
// role that may create a schema could create the state schema first, with a view or a trigger that
// calls a function of its own. Setup would then run that function as the administrator.
//
// The owner of the outbox table is trusted, so that table has to come from the request. A stored
// definition could be the attacker's too, and name a table that the attacker owns.
func (s *selector) checkStateOwner(ctx context.Context, conn *pg.Conn) error {
	outbox, err := s.resolveRequest(ctx, conn)
	if err != nil {
		return err
	}

	return catalog.CheckStateOwner(ctx, conn, outbox)
}

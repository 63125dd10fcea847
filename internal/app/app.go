package app

import (
	"context"
	"log/slog"
	"slices"
	"sync/atomic"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// Config specifies the two servers, and which outbox is meant.
type Config struct {
	Postgres pg.Config
	NATS     sink.ClientConfig
	Request  definition.Request

	// Log is required.
	Log *slog.Logger
}

// App operates on one outbox. It holds no connection between calls, and is safe for concurrent use.
type App struct {
	cfg Config

	// selected is nil until a stored definition has been loaded. From then on the request no longer
	// matters, so that a running process follows an update and ignores a second outbox.
	selected atomic.Pointer[definition.Outbox]

	// defined is nil until an outbox has been selected. It has all that the state schema had at that time.
	defined atomic.Pointer[[]definition.Outbox]
}

// New validates what can be validated without connecting.
func New(cfg Config) (*App, error) {
	if err := cfg.Postgres.Validate(); err != nil {
		return nil, err
	}

	if err := cfg.NATS.Validate(); err != nil {
		return nil, err
	}

	if err := cfg.Request.Validate(); err != nil {
		return nil, err
	}

	a := &App{cfg: cfg}
	a.cfg.NATS.Name = a.applicationName()

	return a, nil
}

// Outbox returns the definition that was loaded first, or else the one that the request proposes.
func (a *App) Outbox() definition.Outbox {
	if selected := a.selected.Load(); selected != nil {
		return *selected
	}

	return a.cfg.Request.Propose()
}

// Uncovered returns the outboxes that the operations so far have left out because the request names none.
func (a *App) Uncovered() []definition.Outbox {
	defined := a.defined.Load()
	if defined == nil || a.cfg.Request.Slot != "" {
		return nil
	}

	isCovered := func(outbox definition.Outbox) bool { return outbox.Slot == a.Outbox().Slot }

	return slices.DeleteFunc(slices.Clone(*defined), isCovered)
}

// Describe is [fault.Describe] for the errors of the operations.
func (a *App) Describe(err error) (message, hint string) {
	return fault.Describe(a.Outbox().CompleteHint(err), a.Outbox().Command("check"))
}

// applicationName identifies our connections to both servers.
func (a *App) applicationName() string {
	return "outbox-cdc " + a.Outbox().Slot
}

// loader determines the definition that an operation works with.
type loader func(context.Context, *pg.Conn) (definition.Outbox, error)

// loadStored requires an outbox that is set up, and that is not being removed.
func (a *App) loadStored(ctx context.Context, conn *pg.Conn) (definition.Outbox, error) {
	if selected := a.selected.Load(); selected != nil {
		return definition.Reload(ctx, conn, *selected)
	}

	outbox, err := a.selectOutbox(ctx, conn, a.cfg.Request)
	if err != nil {
		return outbox, err
	}

	return outbox, definition.RefuseUnusable(outbox)
}

// selectOutbox also returns an outbox that is being removed.
func (a *App) selectOutbox(ctx context.Context, conn *pg.Conn, request definition.Request) (definition.Outbox, error) {
	outboxes, err := definition.List(ctx, conn, request.Schema())
	if err != nil {
		return definition.Outbox{}, err
	}

	outbox, err := definition.Select(outboxes, request)
	if err != nil {
		return definition.Outbox{}, err
	}

	a.selected.CompareAndSwap(nil, &outbox)
	a.defined.Store(&outboxes)

	return outbox, nil
}

// loadOrPropose works from the request if no outbox is defined at all.
func (a *App) loadOrPropose(ctx context.Context, conn *pg.Conn) (definition.Outbox, error) {
	outbox, err := a.loadStored(ctx, conn)
	if fault.Is(err, fault.CodeNotSetUp) {
		return a.propose(ctx, conn)
	}

	return outbox, err
}

// loadIfDefined is for work that needs no outbox. A name that the request gives must still be right.
func (a *App) loadIfDefined(ctx context.Context, conn *pg.Conn) (definition.Outbox, error) {
	outbox, err := a.loadOrPropose(ctx, conn)
	if fault.Is(err, fault.CodeOutboxUnknown) && a.cfg.Request.Slot == "" {
		return a.propose(ctx, conn)
	}

	return outbox, err
}

// loadForSetup also proposes an outbox whose name is new.
func (a *App) loadForSetup(ctx context.Context, conn *pg.Conn) (definition.Outbox, error) {
	if err := a.checkStateOwner(ctx, conn); err != nil {
		return definition.Outbox{}, err
	}

	outbox, err := a.loadOrPropose(ctx, conn)
	if fault.Is(err, fault.CodeOutboxUnknown) {
		return a.propose(ctx, conn)
	}

	return outbox, err
}

// propose returns the definition that setup would store.
func (a *App) propose(ctx context.Context, conn *pg.Conn) (outbox definition.Outbox, err error) {
	outbox = a.cfg.Request.Propose()
	if err := outbox.Validate(); err != nil {
		return outbox, err
	}

	if outbox.Table, err = catalog.ResolveTable(ctx, conn, outbox.Table); err != nil {
		return outbox, err
	}

	return outbox, catalog.CheckStateOwner(ctx, conn, outbox)
}

// checkStateOwner must precede a command that typically runs with an administrator's privileges. It does
// not go by a stored definition, because a planted one could name a table of the planter's.
func (a *App) checkStateOwner(ctx context.Context, conn *pg.Conn) (err error) {
	outbox := a.cfg.Request.Propose()
	if outbox.Table, err = catalog.ResolveTable(ctx, conn, outbox.Table); err != nil {
		return err
	}

	return catalog.CheckStateOwner(ctx, conn, outbox)
}

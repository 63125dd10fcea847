package app

import (
	"context"
	"errors"

	"github.com/outbox-cdc/outbox-cdc/internal/config"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/receipt"
	"github.com/outbox-cdc/outbox-cdc/internal/status"
)

// errSeveral ends the reading of a single outbox, because the request means all of them.
var errSeveral = errors.New("several outboxes are defined")

// Status is the status of the outboxes that a request means.
type Status struct {
	// Documents has one element unless IsList is set.
	Documents []status.Document

	// IsList means that the database has several outboxes, and that the request names none of them.
	IsList bool
}

// Fault returns the error of the outbox that has the highest exit code, or nil if all are in order.
func (s Status) Fault() (worst error) {
	for _, document := range s.Documents {
		if err := document.Fault(); fault.ExitCode(err) > fault.ExitCode(worst) {
			worst = err
		}
	}

	return worst
}

// StatusReader reads the status repeatedly. It is not safe for concurrent use.
type StatusReader struct {
	app    *App
	single *status.Reader

	// several is empty unless the current read has found the request to mean several outboxes.
	several []config.Outbox
}

// NewStatusReader returns a reader that connects on first use. The caller must close it.
func (a *App) NewStatusReader() *StatusReader {
	r := &StatusReader{app: a}
	r.single = r.newReader(r.loadSingle)

	return r
}

func (a *App) newStatusReader(load loader) *status.Reader {
	return &status.Reader{Outbox: a.Outbox(), Postgres: a.cfg.Postgres, NATS: a.cfg.NATS, Load: load}
}

func (r *StatusReader) newReader(load loader) *status.Reader {
	reader := r.app.newStatusReader(load)
	reader.MaxIncidentIDs = receipt.ManyIDs

	return reader
}

func (r *StatusReader) loadSingle(ctx context.Context, conn *pg.Conn) (config.Outbox, error) {
	request := r.app.cfg.Request

	if request.Slot == "" {
		outboxes, err := definition.List(ctx, conn, request.Schema())
		if err != nil {
			return config.Outbox{}, err
		}

		if len(outboxes) > 1 {
			r.several = outboxes

			return config.Outbox{}, errSeveral
		}
	}

	return r.app.loadStored(ctx, conn)
}

// Read returns an error only if the request is at fault. Any other problem is part of the status.
func (r *StatusReader) Read(ctx context.Context) (Status, error) {
	r.several = nil

	document := r.single.Read(ctx)
	if len(r.several) > 0 {
		return r.readSeveral(ctx)
	}

	if err := document.Fault(); fault.ExitCode(err) == fault.ExitUsage {
		return Status{}, err
	}

	return Status{Documents: []status.Document{document}}, nil
}

func (r *StatusReader) readSeveral(ctx context.Context) (Status, error) {
	list := Status{IsList: true}

	for _, outbox := range r.several {
		if err := r.app.cfg.Request.Assert(outbox); err != nil {
			return Status{}, err
		}

		reader := r.newReader(func(context.Context, *pg.Conn) (config.Outbox, error) {
			return outbox, definition.RefuseRemoved(outbox)
		})
		reader.Outbox = outbox

		list.Documents = append(list.Documents, reader.Read(ctx))
		reader.Close()
	}

	return list, nil
}

// Close closes the connections.
func (r *StatusReader) Close() {
	r.single.Close()
}

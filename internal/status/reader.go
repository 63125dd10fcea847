package status

import (
	"context"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/config"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/jsadmin"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// readTimeout applies to each server separately.
const readTimeout = 5 * time.Second

// Reader queries PostgreSQL and NATS. It connects on first use, reconnects after an error, and
// keeps its connections until Close. It is not safe for concurrent use.
type Reader struct {
	// Outbox is the definition as last loaded. Until then, it is only what the caller has asked for.
	config.Outbox

	Postgres pg.Config
	NATS     sink.ClientConfig

	// Load returns the current definition. It is called for each read.
	Load func(context.Context, *pg.Conn) (config.Outbox, error)

	// MaxIncidentIDs limits the event IDs of each incident. Defaults to [receipt.FewIDs].
	MaxIncidentIDs int

	conn      *pg.Conn
	client    *jsadmin.Client
	lastCount backlogCount
}

// Read returns the status as seen from outside the forwarders. Errors, such as an unreachable
// server, are reported in the document.
func (r *Reader) Read(ctx context.Context) Document {
	const countBacklog = true

	d := r.readServers(ctx, countBacklog)
	r.compareReceipts(ctx, &d)
	d.diagnose()

	return d
}

// Close closes the connections.
func (r *Reader) Close() {
	r.closePostgres(context.Background())
	r.closeNATS()
}

// newDocument returns a document that contains only what the configuration specifies.
func (r *Reader) newDocument() Document {
	d := Document{
		At: time.Now(),

		Pipeline: [...]Stage{
			stagePostgres:  {Name: "PostgreSQL", Address: r.postgresAddress()},
			stageForwarder: {Name: "outbox-cdc"},
			stageStream:    {Name: "JetStream", Address: r.natsAddress()},
		},
		Servers: Servers{Standbys: []string{}},
	}
	d.define(r.Outbox)

	return d
}

// readServers returns a document that has yet to be diagnosed. Counting the backlog is optional
// because it makes PostgreSQL decode WAL.
func (r *Reader) readServers(ctx context.Context, countBacklog bool) Document {
	d := r.newDocument()

	d.postgresErr = r.readPostgres(ctx, &d)
	if d.postgresErr != nil {
		r.closePostgres(ctx)
	}

	d.natsErr = r.readNATS(ctx, &d)
	if d.natsErr != nil {
		r.closeNATS()
	}

	isSlotReadable := d.postgresErr == nil &&
		d.Publication.Exists &&
		d.findings.About(fault.ComponentSlot).Fault() == nil
	if countBacklog && isSlotReadable {
		r.readBacklog(ctx, &d)
	}

	return d
}

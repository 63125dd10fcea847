package status

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"strconv"
	"strings"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/config"
	"github.com/outbox-cdc/outbox-cdc/internal/deadletter"
	"github.com/outbox-cdc/outbox-cdc/internal/jsadmin"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/check"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/replication"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

const (
	answerTimeout = 5 * time.Second // for each server
	rateWindow    = 5 * time.Second
	lettersMax    = 5
)

// Reader asks both servers. It keeps its connections until Close, and belongs to one goroutine.
type Reader struct {
	config.Outbox
	Postgres pg.Config
	NATS     sink.ClientConfig

	// DetectSource replaces Source with the name that the slot's last leader used.
	DetectSource bool

	conn   *pgx.Conn
	client *jsadmin.Client

	backlog    catalog.Backlog
	backlogErr error
	countAt    time.Time // when the backlog may be counted again
	countedLag int64     // of the slot, in bytes, at the last count
}

// Read returns the document as it looks from outside of the forwarders. A server that is away is a part of it.
func (r *Reader) Read(ctx context.Context) Document {
	d := r.read(ctx, true)
	r.compareReceipts(ctx, &d)
	d.decide()
	return d
}

// Close ends the connections.
func (r *Reader) Close() {
	if r.conn != nil {
		_ = r.conn.Close(context.Background()) // it was only read from
	}
	if r.client != nil {
		r.client.Close()
	}
}

// blank returns the document in which nothing is known.
func (r *Reader) blank() Document {
	d := Document{At: time.Now(), Way: [3]Stop{{Name: "PostgreSQL"}, {Name: "outbox-cdc"}, {Name: "JetStream"}}}
	d.Standbys, d.Slot.Name, d.Stream.Name = []string{}, r.Slot, r.Stream
	d.Publication = Publication{Name: r.Publication, Tables: []string{}}
	if cfg, err := pgx.ParseConfig(r.Postgres.URL); err == nil {
		d.Way[atPostgres].Place = net.JoinHostPort(cfg.Host, strconv.Itoa(int(cfg.Port)))
	}
	first, _, _ := strings.Cut(r.NATS.URL, ",")
	d.Way[atNATS].Place = first[strings.LastIndexAny(first, "@/")+1:] // without scheme and password
	return d
}

// read asks the servers. PostgreSQL must decode WAL to count the events that wait, so that is optional.
func (r *Reader) read(ctx context.Context, count bool) Document {
	d := r.blank()
	var server catalog.Server
	if server, d.postgresErr = r.readPostgres(ctx, &d); d.postgresErr != nil && r.conn != nil {
		_ = r.conn.Close(ctx) // it has failed
		r.conn = nil
	}
	if d.natsErr = r.readStream(ctx, &d, server.SystemIdentifier+"/"+r.Source); d.natsErr != nil && r.client != nil {
		r.client.Close()
		r.client = nil
	}
	if count && d.postgresErr == nil && d.Publication.Exists && d.findings.About("slot").Fault() == nil {
		r.readBacklog(ctx, &d, server)
	}
	return d
}

func (r *Reader) readPostgres(ctx context.Context, d *Document) (server catalog.Server, err error) {
	if r.conn == nil {
		if r.conn, err = pg.Connect(ctx, r.Postgres, "outbox-cdc status"); err != nil {
			if r.Postgres.URL == "" && os.Getenv("PGHOST") == "" {
				err = fault.NewTransient("no database was named", "export DATABASE_URL=postgres://USER@HOST/DATABASE", err)
			}
			return server, err
		}
	}
	if strings.Contains(r.Postgres.URL, ",") { // several hosts
		d.Way[atPostgres].Place = r.conn.PgConn().Conn().RemoteAddr().String()
	}
	ctx, cancel := context.WithTimeout(ctx, answerTimeout)
	defer cancel()
	if r.Table, err = catalog.ResolveTable(ctx, r.conn, r.Table); err != nil {
		return server, err
	}
	pg, err := catalog.Inspect(ctx, r.conn, r.Outbox)
	if err != nil {
		return server, err
	}
	d.findings, d.Slot = check.Installation(pg), *cmp.Or(pg.Slot, &d.Slot)
	if d.Publication.Exists = pg.Publication != nil; d.Publication.Exists {
		for _, t := range pg.Publication.Tables {
			d.Publication.Tables = append(d.Publication.Tables, t.Name)
		}
	}
	if err := r.readHosts(ctx, d); err != nil {
		return server, err
	}
	if err := r.readSourceState(ctx, d); err != nil {
		return server, err
	}
	return pg.Server, r.readDeadLetters(ctx, d)
}

// readHosts finds the forwarders by their replication connections. A standby keeps one only while it could take over.
func (r *Reader) readHosts(ctx context.Context, d *Document) error {
	rows, err := r.conn.Query(ctx, `SELECT substr(a.application_name, length($1::text) + 1), pid IS NOT DISTINCT FROM $2::int, query_start
		FROM pg_stat_replication JOIN pg_stat_activity a USING (pid) WHERE starts_with(a.application_name, left($1::text, 63)) ORDER BY 1`,
		replication.ApplicationName(r.Slot, ""), d.Slot.ActivePID)
	if err != nil {
		return fmt.Errorf("list forwarders: %w", err)
	}
	var host string
	var leads bool
	var since *time.Time
	_, err = pgx.ForEachRow(rows, []any{&host, &leads, &since}, func() error {
		if leads {
			d.Leader, d.leaderSince = new(host), since
		} else {
			d.Standbys = append(d.Standbys, host)
		}
		return nil
	})
	return err
}

func (r *Reader) readDeadLetters(ctx context.Context, d *Document) error {
	if len(d.findings.About("dead-letter")) > 0 {
		return nil
	}
	open, err := deadletter.Count(ctx, r.conn, r.Outbox)
	if err != nil {
		return err
	}
	if d.DeadLetters = &open; open == 0 {
		return nil
	}
	d.letters, err = deadletter.List(ctx, r.conn, r.Outbox, lettersMax)
	return err
}

func (r *Reader) readStream(ctx context.Context, d *Document, source string) (err error) {
	ctx, cancel := context.WithTimeout(ctx, answerTimeout)
	defer cancel()
	if r.client == nil {
		if r.client, err = jsadmin.Dial(ctx, r.NATS); err != nil {
			return err
		}
	}
	s, err := r.client.StreamStatus(ctx, r.Stream)
	if err != nil {
		return err
	}
	if d.Leader == nil || !s.Exists { // a leader has checked the stream, and knows its own --subject better
		d.findings.AddError(s.Validate(r.Subject))
	}
	if d.Stream.Exists = &s.Exists; !s.Exists {
		return nil
	}
	d.Stream.Mode = new(s.Mode(false))
	if reported := sink.Mode(d.receipts.report.Mode); d.Leader != nil && reported != "" {
		d.Stream.Mode = &reported
	}
	d.Stream.discardsAll = s.Retention == "interest" && s.Consumers == 0
	d.Stream.Messages, d.Stream.Bytes, d.Stream.LastSequence = &s.Messages, &s.Bytes, &s.LastSequence
	if d.LastEvent, err = r.client.LastEvent(ctx, r.Stream, source, r.Subject); err != nil {
		return err
	}
	from := s.ServerTime.Add(-rateWindow)
	if s.LastTime.Before(from) || d.LastEvent != nil && d.LastEvent.StoredAt.Before(from) {
		d.EventsPerSecond = new(0.0)
	} else if first, _ := r.client.Reader(r.Stream).FirstSince(ctx, from); first != nil { // an old server leaves the rate unknown
		d.EventsPerSecond = new(max(0, float64(s.LastSequence+1)-float64(first.Sequence)) / rateWindow.Seconds())
	}
	return nil
}

// readBacklog counts what waits. That keeps PostgreSQL busy, so a count is used for a while, or until half of the lag is gone.
func (r *Reader) readBacklog(ctx context.Context, d *Document, server catalog.Server) {
	if began := time.Now(); began.After(r.countAt) || value(d.Slot.LagBytes) < r.countedLag/2 {
		last, _ := decode.ParsePosition(value(d.LastEvent).Position) // without it, all that is not confirmed waits
		r.backlog, r.backlogErr = catalog.ReadBacklog(ctx, r.conn, server, r.Outbox, last)
		r.countAt, r.countedLag = time.Now().Add(4*time.Since(began)), value(d.Slot.LagBytes)
	}
	if errors.Is(r.backlogErr, catalog.ErrSlotTooOld) {
		d.findings.AddError(r.backlogErr)
	}
	b := r.backlog
	if r.backlogErr != nil || b.More && b.Events == 0 {
		return
	}
	d.WaitingEvents, d.WaitingMore, d.OldestSeconds = &b.Events, b.More, b.OldestSeconds
	if gain := value(d.EventsPerSecond) - b.PerSecond; gain > 0 && !b.More {
		d.CatchUpSeconds = new(float64(b.Events) / gain)
	}
}

// value returns what p points to, or the zero value.
func value[T any](p *T) T { return *cmp.Or(p, new(T)) }

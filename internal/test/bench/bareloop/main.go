package main

import (
	"context"
	"flag"
	"fmt"
	"time"

	"github.com/jackc/pglogrepl"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgproto3"
)

const statusInterval = time.Second

type options struct {
	databaseURL string
	natsURL     string
	natsCA      string
	stream      string
	samplePath  string
	batches     bool
}

func main() {
	var opts options
	flag.StringVar(&opts.databaseURL, "database-url", "", "PostgreSQL URL")
	flag.StringVar(&opts.natsURL, "nats-url", "", "NATS URL")
	flag.StringVar(&opts.natsCA, "nats-ca", "", "CA certificate `file`; enables TLS to NATS")
	flag.StringVar(&opts.stream, "stream", "", "stream that stores the messages")
	flag.StringVar(&opts.samplePath, "sample", "", "JSON `file` with subject, header and body_size")
	flag.BoolVar(&opts.batches, "batches", false, "publish in order, using fast batches")
	flag.Parse()

	panic(run(context.Background(), opts))
}

// run continues until something fails or the process is killed.
func run(ctx context.Context, opts options) error {
	publisher, err := newPublisher(opts)
	if err != nil {
		return err
	}

	pg, err := startReplication(ctx, opts.databaseURL)
	if err != nil {
		return err
	}

	lastStatus := time.Now()
	for {
		msg, err := pg.ReceiveMessage(ctx)
		if err != nil {
			return fmt.Errorf("receive: %w", err)
		}

		switch kindOf(msg) {
		case 'I':
			publisher.publish()
		case 'C', 'k':
			// The server answers each status update with another keepalive.
			if time.Since(lastStatus) < statusInterval {
				continue
			}
			lastStatus = time.Now()

			// LSN 1 precedes all WAL, so nothing is confirmed.
			err := pglogrepl.SendStandbyStatusUpdate(ctx, pg, pglogrepl.StandbyStatusUpdate{WALWritePosition: 1})
			if err != nil {
				return fmt.Errorf("send status: %w", err)
			}
		case 'E':
			return fmt.Errorf("PostgreSQL: %v", msg)
		}
	}
}

func startReplication(ctx context.Context, databaseURL string) (*pgconn.PgConn, error) {
	cfg, err := pgconn.ParseConfig(databaseURL)
	if err != nil {
		return nil, fmt.Errorf("parse database URL: %w", err)
	}
	cfg.RuntimeParams["replication"] = "database"

	pg, err := pgconn.ConnectConfig(ctx, cfg)
	if err != nil {
		return nil, fmt.Errorf("connect to PostgreSQL: %w", err)
	}

	err = pglogrepl.StartReplication(ctx, pg, "outbox", 0, pglogrepl.StartReplicationOptions{
		PluginArgs: []string{"proto_version '1'", "publication_names 'outbox'"},
	})
	if err != nil {
		return nil, fmt.Errorf("start replication: %w", err)
	}
	return pg, nil
}

// kindOf returns the kind of the pgoutput message: I for an inserted row, C for a commit
// and so on; k for a keepalive and E for an error.
func kindOf(msg pgproto3.BackendMessage) byte {
	switch m := msg.(type) {
	case *pgproto3.ErrorResponse:
		return 'E'
	case *pgproto3.CopyData:
		const headerSize = 1 + 8 + 8 + 8 // 'w', start, WAL end, clock
		if m.Data[0] == pglogrepl.XLogDataByteID {
			return m.Data[headerSize]
		}
		return m.Data[0]
	default:
		return 0
	}
}

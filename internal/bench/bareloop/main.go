package main

import (
	"bytes"
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"os"
	"strconv"
	"strings"
	"time"

	"github.com/jackc/pglogrepl"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgproto3"
	"github.com/nats-io/nats.go"
)

const (
	window      = 4096 // published and not acknowledged
	statusEvery = time.Second
)

// sample is the message that is published again and again, each time with another id.
type sample struct {
	Subject, Stream string      `json:"-"`
	Header          nats.Header `json:"header"`
	BodySize        int         `json:"body_size"`
}

func main() {
	databaseURL := flag.String("database-url", "", "PostgreSQL")
	natsURL := flag.String("nats-url", "", "NATS")
	slot := flag.String("slot", "", "slot to read from")
	publication := flag.String("publication", "", "publication to read")
	samplePath := flag.String("sample", "", "JSON `file` with header and body_size")
	var s sample
	flag.StringVar(&s.Subject, "subject", "", "subject of all messages")
	flag.StringVar(&s.Stream, "stream", "", "publish into this stream in fast batches")
	flag.Parse()

	text, err := os.ReadFile(*samplePath)
	if err == nil {
		err = json.Unmarshal(text, &s)
	}
	if err == nil {
		err = run(context.Background(), *databaseURL, *natsURL, *slot, *publication, s)
	}
	panic(err)
}

// run goes on until something fails or the process is killed.
func run(ctx context.Context, databaseURL, natsURL, slot, publication string, s sample) error {
	pg, err := startReplication(ctx, databaseURL, slot, publication)
	if err != nil {
		return err
	}
	publish, err := newPublisher(natsURL, s)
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
			publish()
		case 'C', 'k':
			if time.Since(lastStatus) < statusEvery { // the server answers each status with another keepalive
				continue
			}
			lastStatus = time.Now()
			// Position 1 lies before all WAL: nothing is confirmed.
			err := pglogrepl.SendStandbyStatusUpdate(ctx, pg, pglogrepl.StandbyStatusUpdate{WALWritePosition: 1})
			if err != nil {
				return fmt.Errorf("send status: %w", err)
			}
		case 'E':
			return fmt.Errorf("PostgreSQL: %v", msg)
		}
	}
}

func startReplication(ctx context.Context, databaseURL, slot, publication string) (*pgconn.PgConn, error) {
	cfg, err := pgconn.ParseConfig(databaseURL)
	if err != nil {
		return nil, fmt.Errorf("read database URL: %w", err)
	}
	cfg.RuntimeParams["replication"] = "database"
	pg, err := pgconn.ConnectConfig(ctx, cfg)
	if err != nil {
		return nil, fmt.Errorf("connect to PostgreSQL: %w", err)
	}
	err = pglogrepl.StartReplication(ctx, pg, slot, 0, pglogrepl.StartReplicationOptions{
		PluginArgs: []string{"proto_version '1'", "publication_names '" + publication + "'"},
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

// newPublisher returns what is called for each row. It blocks while the window is full.
func newPublisher(natsURL string, s sample) (publish func(), err error) {
	nc, err := nats.Connect(natsURL)
	if err != nil {
		return nil, fmt.Errorf("connect to NATS: %w", err)
	}
	inbox, tokens, acks, number := nats.NewInbox(), make(chan struct{}, window), make(chan struct{}, window), 0
	msg := nats.Msg{Subject: s.Subject, Header: s.Header, Data: bytes.Repeat([]byte{'x'}, s.BodySize)}
	send := func(reply string) {
		if s.Stream != "" {
			msg.Header[nats.ExpectedLastSeqHdr][0] = strconv.Itoa(number)
		}
		number++
		msg.Reply, msg.Header[nats.MsgIdHdr][0] = inbox+reply, fmt.Sprintf("%036d", number) // as long as a uuid
		if err := nc.PublishMsg(&msg); err != nil {
			panic(err)
		}
	}
	_, err = nc.Subscribe(inbox+".>", func(m *nats.Msg) {
		switch {
		case len(m.Data) == 0 || bytes.Contains(m.Data, []byte(`"error"`)):
			panic("JetStream refused a message: " + string(m.Data))
		case s.Stream == "":
			<-tokens
		case !bytes.Contains(m.Data, []byte(`"type"`)): // the last word on a batch
			acks <- struct{}{}
		}
	})
	if s.Stream == "" {
		for _, name := range []string{nats.ExpectedStreamHdr, nats.ExpectedLastSeqHdr} { // same size, no meaning
			msg.Header[strings.Replace(name, "Nats-", "Bare-", 1)] = msg.Header[name]
			delete(msg.Header, name)
		}
		return func() { tokens <- struct{}{}; send(".0") }, err
	}
	msg.Header.Set(nats.ExpectedStreamHdr, s.Stream)
	go sendBatches(tokens, acks, send) // until the process is killed
	return func() { tokens <- struct{}{} }, err
}

// sendBatches sends a message for each row that waits, as one batch. Source of the reply subjects: ADR-50.
func sendBatches(rows, acks <-chan struct{}, send func(reply string)) {
	for batch := 1; ; batch++ {
		<-rows
		n := 1 + len(rows)
		if head := fmt.Sprintf(".%d.%d.fail.", batch, min(500, max(1, n/8))); n == 1 {
			send(".0")
		} else {
			send(head + "1.0.$FI")
			for i := 2; i <= n; i++ {
				<-rows
				send(head + strconv.Itoa(i) + "." + strconv.Itoa(1+i/n) + ".$FI") // 1 appends, 2 commits
			}
		}
		<-acks
	}
}

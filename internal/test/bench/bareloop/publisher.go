package main

import (
	"bytes"
	"encoding/json"
	"fmt"
	"os"
	"strconv"
	"strings"

	"github.com/nats-io/nats.go"
)

// These limits match the forwarder's defaults.
const (
	maxInFlight      = 4096
	maxInFlightBytes = 32 << 20
)

// A publisher sends the same message repeatedly, each time with a new id.
type publisher struct {
	conn    *nats.Conn
	inbox   string
	msg     *nats.Msg
	batches bool
	sent    int

	// window holds a token per unacknowledged message or, with batches, per row not yet sent.
	window    chan struct{}
	batchDone chan struct{}
}

func newPublisher(opts options) (*publisher, error) {
	msg, err := readSample(opts.samplePath)
	if err != nil {
		return nil, fmt.Errorf("read sample: %w", err)
	}

	var natsOptions []nats.Option
	if opts.natsCA != "" {
		natsOptions = append(natsOptions, nats.RootCAs(opts.natsCA))
	}
	conn, err := nats.Connect(opts.natsURL, natsOptions...)
	if err != nil {
		return nil, fmt.Errorf("connect to NATS: %w", err)
	}

	p := &publisher{
		conn:      conn,
		inbox:     nats.NewInbox(),
		msg:       msg,
		batches:   opts.batches,
		window:    make(chan struct{}, min(maxInFlight, maxInFlightBytes/len(msg.Data))),
		batchDone: make(chan struct{}, 1),
	}
	if _, err := conn.Subscribe(p.inbox+".>", p.handleReply); err != nil {
		return nil, fmt.Errorf("subscribe to replies: %w", err)
	}

	if opts.batches {
		setHeader(msg, nats.ExpectedStreamHdr, opts.stream)
		setHeader(msg, nats.ExpectedLastSeqHdr, "0")

		// This goroutine owns msg and runs until the process is killed.
		go p.sendBatches()
	}
	return p, nil
}

// readSample returns a message of the same size as the forwarder's.
func readSample(path string) (*nats.Msg, error) {
	text, err := os.ReadFile(path)
	if err != nil {
		return nil, err
	}

	var sample struct {
		Subject  string      `json:"subject"`
		Header   nats.Header `json:"header"`
		BodySize int         `json:"body_size"`
	}
	if err := json.Unmarshal(text, &sample); err != nil {
		return nil, err
	}

	msg := nats.NewMsg(sample.Subject)
	msg.Data = bytes.Repeat([]byte{'x'}, sample.BodySize)
	for name, values := range sample.Header {
		msg.Header[placeholder(name)] = values
	}
	setHeader(msg, nats.MsgIdHdr, "")
	return msg, nil
}

// placeholder returns a header name of the same length that JetStream ignores.
func placeholder(name string) string {
	return strings.Replace(name, "Nats-", "Bare-", 1)
}

// setHeader replaces a placeholder with the real header.
func setHeader(msg *nats.Msg, name, value string) {
	msg.Header.Del(placeholder(name))
	msg.Header.Set(name, value)
}

// publish handles one row. It blocks while the window is full.
func (p *publisher) publish() {
	p.window <- struct{}{}
	if !p.batches {
		p.send(".0")
	}
}

func (p *publisher) send(replySuffix string) {
	if p.batches {
		p.msg.Header[nats.ExpectedLastSeqHdr][0] = strconv.Itoa(p.sent)
	}
	p.sent++
	p.msg.Header[nats.MsgIdHdr][0] = fmt.Sprintf("%036d", p.sent) // The length of a UUID.
	p.msg.Reply = p.inbox + replySuffix

	if err := p.conn.PublishMsg(p.msg); err != nil {
		panic(err)
	}
}

func (p *publisher) handleReply(reply *nats.Msg) {
	switch {
	case len(reply.Data) == 0 || bytes.Contains(reply.Data, []byte(`"error"`)):
		panic("JetStream rejected a message: " + string(reply.Data))
	case !p.batches:
		<-p.window
	case !bytes.Contains(reply.Data, []byte(`"type"`)): // Only interim replies have a type.
		p.batchDone <- struct{}{}
	}
}

func (p *publisher) sendBatches() {
	for id := 1; ; id++ {
		<-p.window
		p.sendBatch(id, 1+len(p.window))
		<-p.batchDone
	}
}

// sendBatch sends size messages, of which the first has already left the window. The reply subjects
// are specified in ADR-50 of NATS.
func (p *publisher) sendBatch(id, size int) {
	const (
		opStart  = ".0.$FI"
		opAppend = ".1.$FI"
		opCommit = ".2.$FI"
	)

	if size == 1 {
		p.send(".0")
		return
	}

	ackInterval := min(500, max(1, size/8))
	prefix := fmt.Sprintf(".%d.%d.fail.", id, ackInterval)
	p.send(prefix + "1" + opStart)

	for i := 2; i < size; i++ {
		<-p.window
		p.send(prefix + strconv.Itoa(i) + opAppend)
	}

	<-p.window
	p.send(prefix + strconv.Itoa(size) + opCommit)
}

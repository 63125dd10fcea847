package status

import (
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/check"
	"github.com/outbox-cdc/outbox-cdc/internal/deadletter"
	"github.com/outbox-cdc/outbox-cdc/internal/forwarder"
	"github.com/outbox-cdc/outbox-cdc/internal/jsadmin"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// Document is the JSON of `outbox-cdc status` and of GET /status.
type Document struct {
	At         time.Time `json:"at"`
	State      string    `json:"state"` // streaming, stopped, slot-missing, slot-lost or not-set-up
	Delivering bool      `json:"delivering"`
	Reason     string    `json:"reason"` // what is wrong
	Verdict    Verdict   `json:"verdict"`
	Way        [3]Stop   `json:"way"`
	Flow
	Servers
	Process *Process `json:"process,omitempty"`
	*Live
}

// Flow says how many events wait and how fast they go.
type Flow struct {
	OldestSeconds   *float64 `json:"oldest_undelivered_seconds"`
	WaitingEvents   *int64   `json:"waiting_events"`
	WaitingMore     bool     `json:"waiting_more"`      // they were not counted to the end
	EventsPerSecond *float64 `json:"events_per_second"` // into the stream, in the last 5 seconds
	CatchUpSeconds  *float64 `json:"catch_up_seconds"`
}

// Servers is what PostgreSQL and NATS have answered.
type Servers struct {
	Leader      *string              `json:"leader"` // host
	Standbys    []string             `json:"standbys"`
	Slot        catalog.Slot         `json:"slot"`
	Publication Publication          `json:"publication"`
	Stream      Stream               `json:"stream"`
	LastEvent   *jsadmin.MessageInfo `json:"last_event"`
	DeadLetters *int64               `json:"dead_letters"` // open ones
	GapEvents   *int64               `json:"gap_events"`   // as of the last audit

	leaderSince          *time.Time
	letters              []deadletter.Record // the oldest open ones
	receipts             receiptState
	findings             check.Findings
	postgresErr, natsErr error
}

// Publication is the publication's part of a Document.
type Publication struct {
	Name   string   `json:"name"`
	Exists bool     `json:"exists"`
	Tables []string `json:"tables"`
}

// Stream is the stream's part of a Document.
type Stream struct {
	Name         string  `json:"name"`
	Exists       *bool   `json:"exists"`
	Messages     *uint64 `json:"messages"`
	Bytes        *uint64 `json:"bytes"`
	LastSequence *uint64 `json:"last_sequence"`

	// Mode is how the leader publishes, or else how the stream allows it to.
	Mode *sink.Mode `json:"publishing_mode"`

	// discardsAll means that the stream has interest retention and no consumer.
	discardsAll bool
}

// Levels of verdicts, stops and changes.
const (
	ok     = "ok"
	late   = "late"   // it passes by itself, or can wait until morning
	broken = "broken" // get up
	quiet  = "quiet"  // not the one at work
)

// Verdict is what an operator wants to know first, in words.
type Verdict struct {
	Code     string     `json:"code"`
	Level    string     `json:"level"`
	Headline string     `json:"headline"`
	Since    *time.Time `json:"since"`
	Detail   string     `json:"detail"` // are events safe?
	Next     *Next      `json:"next"`   // nil when there is nothing to do
}

// Next is the one next step.
type Next struct {
	Text    string `json:"text"`
	Command string `json:"command"`
}

// Stop is a part of the way of an event: PostgreSQL, outbox-cdc or JetStream.
type Stop struct {
	Name  string `json:"name"`
	Place string `json:"place"`
	Note  string `json:"note"`
	Level string `json:"level"`
}

// Process is the forwarder that has made the document.
type Process struct {
	Host      string           `json:"host"`
	Version   string           `json:"version"`
	Revision  string           `json:"revision"`
	StartedAt time.Time        `json:"started_at"`
	Leads     bool             `json:"leads"`
	Ready     bool             `json:"ready"` // it delivers, or could take over now
	Forwarder forwarder.Status `json:"-"`
}

// Live is what only the page wants.
type Live struct {
	History []Point             `json:"history"`
	Changes []Change            `json:"changes"` // newest first
	Events  []forwarder.Event   `json:"events"`  // newest first
	Letters []deadletter.Record `json:"letters"`
}

// Point is a moment in the plots.
type Point struct {
	Time            int64    `json:"time"` // Unix seconds
	EventsPerSecond *float64 `json:"events_per_second"`
	DelayP50        *float64 `json:"delay_p50_seconds"`
	DelayP99        *float64 `json:"delay_p99_seconds"` // while nothing is stored: how long the oldest event waits
	RetainedBytes   *int64   `json:"retained_bytes"`
}

// Change is a change of the forwarder's state.
type Change struct {
	At    time.Time       `json:"at"`
	State forwarder.State `json:"state"`
	Level string          `json:"level"`
	Text  string          `json:"text"`
}

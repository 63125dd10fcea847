package sink

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/nats-io/nats.go/jetstream"
)

// StreamSpec is a stream that is to be made. All streams that are made have file
// storage, limits retention and discard the oldest messages at a limit.
type StreamSpec struct {
	Name            string
	Subjects        []string
	Replicas        int
	DuplicateWindow time.Duration
	MaxAge          time.Duration // 0 is none
	MaxBytes        int64         // 0 is none
	AllowBatched    bool          // fast batches, nats-server 2.14 and newer
	AllowAtomic     bool          // atomic batches, nats-server 2.12 and newer
}

// StreamStatus is a stream as the server's leader describes it.
type StreamStatus struct {
	Exists          bool
	Name            string
	Subjects        []string
	Messages        uint64
	Bytes           uint64
	Consumers       int
	FirstSequence   uint64
	LastSequence    uint64
	CreatedAt       time.Time
	FirstTime       time.Time // of the oldest message
	LastTime        time.Time // of the newest message; zero when there was none
	Replicas        int
	DuplicateWindow time.Duration
	MaxAge          time.Duration // 0 is none
	MaxBytes        int64         // <= 0 is none
	MaxMsgs         int64         // <= 0 is none
	MaxMsgsPerSubj  int64         // <= 0 is none
	MaxMsgSize      int32         // bytes with headers; <= 0 is none
	AllowBatched    bool
	AllowAtomic     bool
	NoAck           bool
	Sealed          bool
	Mirror          bool
	Retention       string // limits, interest or workqueue
	Discard         string // old or new
	Storage         string // file or memory
	Leader          string // name of the server; empty without a cluster
	ServerTime      time.Time

	// ServerVersion is the version of the stream's leader, which may not be the connected server.
	ServerVersion ServerVersion

	// Clustered reports whether the stream's leader is a member of a cluster.
	Clustered bool

	// AsyncPersist reports whether the server acknowledges messages before it writes them.
	AsyncPersist bool
}

// discardOld is the policy that makes room at a limit by dropping the oldest messages.
const discardOld = "old"

// config is the server's form of the spec.
func (s StreamSpec) config() jetstream.StreamConfig {
	maxBytes := s.MaxBytes
	if maxBytes == 0 {
		maxBytes = -1
	}
	return jetstream.StreamConfig{
		Name:      s.Name,
		Subjects:  s.Subjects,
		Retention: jetstream.LimitsPolicy,
		Storage:   jetstream.FileStorage,
		Discard:   jetstream.DiscardOld,
		Replicas:  max(1, s.Replicas),
		MaxAge:    s.MaxAge,
		MaxBytes:  maxBytes,
		MaxMsgs:   -1, MaxMsgsPerSubject: -1, MaxMsgSize: -1, MaxConsumers: -1,
		Duplicates:         s.DuplicateWindow,
		AllowDirect:        true,
		AllowBatchPublish:  s.AllowBatched,
		AllowAtomicPublish: s.AllowAtomic,
	}
}

// StreamStatus looks a stream up. A stream that does not exist is no error.
func (c *Client) StreamStatus(ctx context.Context, name string) (StreamStatus, error) {
	ctx, cancel := context.WithTimeout(ctx, apiTimeout)
	defer cancel()
	stream, err := c.js.Stream(ctx, name)
	if errors.Is(err, jetstream.ErrStreamNotFound) {
		return StreamStatus{Name: name}, nil
	}
	if err != nil {
		return StreamStatus{}, c.explain(fmt.Sprintf("read stream %q", name), err)
	}
	return statusOf(stream.CachedInfo()), nil
}

func statusOf(info *jetstream.StreamInfo) StreamStatus {
	cfg, state := info.Config, info.State
	status := StreamStatus{
		Exists: true, Name: cfg.Name, Subjects: cfg.Subjects,
		Messages: state.Msgs, Bytes: state.Bytes, FirstSequence: state.FirstSeq, LastSequence: state.LastSeq, LastTime: state.LastTime,
		Replicas: cfg.Replicas, DuplicateWindow: cfg.Duplicates, MaxAge: cfg.MaxAge, MaxBytes: cfg.MaxBytes,
		MaxMsgs: cfg.MaxMsgs, MaxMsgsPerSubj: cfg.MaxMsgsPerSubject, MaxMsgSize: cfg.MaxMsgSize,
		AllowBatched: cfg.AllowBatchPublish, NoAck: cfg.NoAck, Sealed: cfg.Sealed, Mirror: cfg.Mirror != nil,
		Retention: strings.ToLower(cfg.Retention.String()), Discard: strings.ToLower(strings.TrimPrefix(cfg.Discard.String(), "Discard")),
		Storage: strings.ToLower(cfg.Storage.String()), ServerTime: info.TimeStamp, CreatedAt: info.Created, FirstTime: state.FirstTime,
		Consumers: state.Consumers, AllowAtomic: cfg.AllowAtomicPublish,
		AsyncPersist:  cfg.PersistMode == jetstream.AsyncPersistMode,
		ServerVersion: cmp.Or(ServerVersion(cfg.Metadata["_nats.ver"]), legacyVersion),
	}
	if info.Cluster != nil {
		status.Leader = info.Cluster.Leader

		// A standalone leaf node reports its own name as that of its cluster.
		status.Clustered = info.Cluster.Name != "" && info.Cluster.Name != info.Cluster.Leader
	}
	return status
}

// LaggingConsumer is a consumer that had not acknowledged messages which the stream has dropped.
type LaggingConsumer struct {
	Name string

	// Dropped is the number of dropped messages above the consumer's acknowledgement floor.
	Dropped uint64

	// Filtered reports whether the consumer has a subject filter. The server cannot tell how many
	// of the dropped messages matched it.
	Filtered bool
}

// ConsumersBehind returns the consumers that had not acknowledged all messages before firstSeq.
func (c *Client) ConsumersBehind(ctx context.Context, stream string, firstSeq uint64) ([]LaggingConsumer, error) {
	ctx, cancel := context.WithTimeout(ctx, apiTimeout)
	defer cancel()
	s, err := c.js.Stream(ctx, stream)
	if err != nil {
		return nil, c.explain(fmt.Sprintf("read stream %q", stream), err)
	}
	var behind []LaggingConsumer
	list := s.ListConsumers(ctx)
	for consumer := range list.Info() {
		cfg, next := consumer.Config, consumer.AckFloor.Stream+1
		if next < firstSeq && cfg.AckPolicy != jetstream.AckNonePolicy {
			behind = append(behind, LaggingConsumer{
				Name:     consumer.Name,
				Dropped:  firstSeq - next,
				Filtered: cfg.FilterSubject != "" || len(cfg.FilterSubjects) > 0,
			})
		}
	}
	if err := list.Err(); err != nil {
		return nil, c.explain(fmt.Sprintf("list consumers of stream %q", stream), err)
	}
	return behind, nil
}

// covers reports whether the stream takes messages on a subject.
func (s StreamStatus) covers(subject string) bool {
	return slices.ContainsFunc(s.Subjects, func(filter string) bool { return subjectMatches(filter, subject) })
}

// CreateStream makes the stream. When one of that name exists with another
// configuration the error's code is 10058.
func (c *Client) CreateStream(ctx context.Context, spec StreamSpec) error {
	ctx, cancel := context.WithTimeout(ctx, apiTimeout)
	defer cancel()
	if _, err := c.js.CreateStream(ctx, spec.config()); err != nil {
		return c.explain(fmt.Sprintf("create stream %q", spec.Name), err)
	}
	return nil
}

// IsRejection reports whether the server considered a request and rejected it, as opposed to being
// unreachable or temporarily unavailable.
func IsRejection(err error) bool {
	api, answered := errors.AsType[*jetstream.APIError](err)
	return answered && api.Code != statusUnavailable
}

// statusUnavailable is the status of the JetStream API while, for example, it has no leader.
const statusUnavailable = 503

// StreamsCovering returns the names of the streams that listen on the subject, wildcards
// included.
func (c *Client) StreamsCovering(ctx context.Context, subject string) ([]string, error) {
	ctx, cancel := context.WithTimeout(ctx, apiTimeout)
	defer cancel()
	lister := c.js.StreamNames(ctx, jetstream.WithStreamListSubject(subject))
	var names []string
	for name := range lister.Name() {
		names = append(names, name)
	}
	if err := lister.Err(); err != nil {
		return nil, c.explain(fmt.Sprintf("list streams on %q", subject), err)
	}
	return names, nil
}

// Covered says how far a stream listens on what a template can make.
type Covered uint8

// The answers of Coverage.
const (
	CoveredNot   Covered = iota // no subject of the template reaches the stream
	CoveredPart                 // some do, by their values
	CoveredWhole                // all do
)

// Coverage compares the subjects that a template can make (from SubjectsFor) with those
// of a stream.
func Coverage(wanted, subjects []string) Covered {
	whole, part := true, false
	for _, want := range wanted {
		whole = whole && slices.ContainsFunc(subjects, func(s string) bool { return subjectMatches(s, want) })
		part = part || slices.ContainsFunc(subjects, func(s string) bool { return subjectsMeet(want, s) })
	}
	switch {
	case whole:
		return CoveredWhole
	case part:
		return CoveredPart
	default:
		return CoveredNot
	}
}

// SubjectsFor returns the narrowest subjects that hold all that a template can make.
// Values keep their dots, so everything after the first value is open:
// "outbox.{aggregate_type}.{event_type}" gives "outbox.>".
func SubjectsFor(template string) []string {
	before, _, hasValue := strings.Cut(template, "{")
	if !hasValue {
		return []string{template}
	}
	if dot := strings.LastIndexByte(before, '.'); dot >= 0 {
		return []string{before[:dot] + ".>"}
	}
	return []string{">"}
}

// subjectsMeet reports whether some subject is one of both.
func subjectsMeet(a, b string) bool {
	as, bs := strings.Split(a, "."), strings.Split(b, ".")
	for i := 0; i < len(as) && i < len(bs); i++ {
		switch {
		case as[i] == ">" || bs[i] == ">":
			return true
		case as[i] != "*" && bs[i] != "*" && as[i] != bs[i]:
			return false
		}
	}
	return len(as) == len(bs)
}

// MayBeClustered reports whether JetStream may run on a cluster. Only an attempt to create a
// replicated stream can tell for certain.
func (c *Client) MayBeClustered() bool {
	hasDomain := c.js.Options().APIPrefix != jetstream.DefaultAPIPrefix
	return hasDomain || c.nc.ConnectedClusterName() != ""
}

// JSON returns the configuration as the server takes it, for a person or another tool.
func (s StreamSpec) JSON() ([]byte, error) {
	var text bytes.Buffer
	encoder := json.NewEncoder(&text)
	encoder.SetEscapeHTML(false) // subjects hold a >
	encoder.SetIndent("", "  ")
	if err := encoder.Encode(s.config()); err != nil {
		return nil, fmt.Errorf("write configuration of stream %q: %w", s.Name, err)
	}
	return bytes.TrimSpace(text.Bytes()), nil
}

// RemovesOnlyOldest reports whether the stream's configuration removes messages only from the
// beginning. Otherwise a missing message may simply have been consumed or superseded.
func (s StreamStatus) RemovesOnlyOldest() bool {
	return s.Retention == "limits" && s.MaxMsgsPerSubj <= 0
}

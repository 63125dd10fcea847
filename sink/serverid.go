package sink

import (
	"context"
	"encoding/json"
	"errors"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
)

// A stream on a single server can lose acknowledged messages in a power failure. To tell that from a
// purge, the caller needs to know whether the server has restarted, and its ID shows that.
//
// NATS tells a client only the ID of the server that it is connected to. If the stream is on another
// one, the client sends a traced message toward the stream. Each server on the way reports what it
// did with the message, and gives its own ID.

const (
	opIdentify = "identify the stream's server"

	// traceRetryInterval is how long a client does without traces after finding them impossible. The
	// server logs every permission violation.
	traceRetryInterval = 5 * time.Minute
)

// The reasons why a trace does not reach a stream.
var (
	errTraceDenied   = errors.New("the user may not trace messages")
	errSubjectDenied = errors.New("the user may not publish to the subject")
	errTraceLost     = errors.New("the trace did not reach the stream")
)

// traceState is what a Client remembers about message traces.
type traceState struct {
	// mu serializes traces and guards retryAt.
	mu      sync.Mutex
	retryAt time.Time

	// subject is a subject that the user is known or expected to have permission for.
	subject atomic.Pointer[string]
	pending atomic.Pointer[pendingTrace]
}

// pendingTrace is a trace whose events are awaited.
type pendingTrace struct {
	subject string
	inbox   string
	abort   context.CancelCauseFunc
}

// StreamServerID returns the current ID of the server that holds an unreplicated stream. A server
// has a new ID after every start.
//
// Unless that is the connected server, it sends a message trace, which is neither stored nor
// delivered. That requires nats-server 2.11, and permission to publish to one of the stream's
// subjects and to "<inbox prefix>.*.trace". Where tracing is impossible, the ID is empty.
//
// It blocks for a few times [RequestTimeout] at most.
func (c *Client) StreamServerID(ctx context.Context, stream StreamStatus) (string, error) {
	connectedID := c.nc.ConnectedServerId()
	isLocal := c.isConnectedTo(stream)
	canTrace := ServerVersion(c.nc.ConnectedServerVersion()).supportsTraces() && stream.ServerVersion.supportsTraces()

	// After a reconnect, the facts above may describe different servers.
	if connectedID == "" || connectedID != c.nc.ConnectedServerId() {
		return "", unreachable(opIdentify, errConnectionLost)
	}
	if isLocal {
		return connectedID, nil
	}

	c.trace.mu.Lock()
	defer c.trace.mu.Unlock()

	if !canTrace || time.Now().Before(c.trace.retryAt) {
		return "", c.confirmLeader(ctx, stream)
	}

	// A restart can swallow a trace, so tracing is impossible only if it fails twice while the
	// stream is available.
	for range 2 {
		id, err := c.traceStream(ctx, stream)

		isDenied := errors.Is(err, errTraceDenied)
		if !isDenied && !errors.Is(err, errTraceLost) {
			return id, err
		}
		if err := c.confirmLeader(ctx, stream); err != nil {
			return "", err
		}
		if isDenied {
			break
		}
	}

	c.trace.retryAt = time.Now().Add(traceRetryInterval)

	return "", nil
}

// isConnectedTo reports whether the connected server leads the stream. Server names are unique only
// among the JetStream servers of one domain.
func (c *Client) isConnectedTo(stream StreamStatus) bool {
	hasJetStream, _ := c.nc.ConnectedServerJetStream()
	isInDomain := hasJetStream && stream.domain == c.nc.ConnectedDomain()

	return isInDomain && stream.Leader == c.nc.ConnectedServerName()
}

// confirmLeader fails unless the stream is available and still has the same leader. A server without
// a configured name has a new one after every start.
func (c *Client) confirmLeader(ctx context.Context, stream StreamStatus) error {
	current, err := c.LeaderStatus(ctx, stream.Name)
	if err != nil {
		return err
	}
	if current.Leader != stream.Leader {
		return unreachable(opIdentify, errors.New("the stream's leader has changed"))
	}

	return nil
}

// traceStream traces a message on the first of the stream's subjects that the user may publish to.
func (c *Client) traceStream(ctx context.Context, stream StreamStatus) (string, error) {
	var subjects []string
	if known := c.trace.subject.Load(); known != nil && stream.covers(*known) {
		subjects = append(subjects, *known)
	}
	for _, filter := range stream.Subjects {
		subjects = append(subjects, wildcardPattern.ReplaceAllString(filter, "probe"))
	}

	for _, subject := range subjects {
		id, err := c.traceSubject(ctx, stream.Name, subject)
		if errors.Is(err, errSubjectDenied) {
			continue
		}

		c.trace.subject.Store(&subject)

		return id, err
	}

	return "", errTraceDenied
}

func (c *Client) traceSubject(ctx context.Context, stream, subject string) (string, error) {
	ctx, abort := context.WithCancelCause(ctx)
	defer abort(nil)

	ctx, cancel := context.WithTimeoutCause(ctx, RequestTimeout, errTraceLost)
	defer cancel()

	inbox := c.nc.NewInbox() + ".trace"
	c.trace.pending.Store(&pendingTrace{subject: subject, inbox: inbox, abort: abort})
	defer c.trace.pending.Store(nil)

	sub, err := c.nc.SubscribeSync(inbox)
	if err != nil {
		return "", unreachable(opIdentify, err)
	}
	defer sub.Unsubscribe() //nolint:errcheck // The subscription also ends with the connection.

	request := nats.NewMsg(subject)
	request.Header.Set("Nats-Trace-Dest", inbox)
	request.Header.Set("Nats-Trace-Only", "true")

	// After a reconnect, the server may be one that ignores the headers above.
	request.Header.Set(jetstream.ExpectedStreamHeader, impossibleStream)

	if err := c.nc.PublishMsg(request); err != nil {
		return "", unreachable(opIdentify, err)
	}

	for {
		msg, err := sub.NextMsgWithContext(ctx)
		if ctx.Err() != nil {
			return "", unreachable(opIdentify, context.Cause(ctx))
		}
		if err != nil {
			return "", unreachable(opIdentify, err)
		}

		var report traceReport
		if err := json.Unmarshal(msg.Data, &report); err != nil {
			return "", unreachable(opIdentify, err)
		}

		switch {
		case report.reached(stream):
			return report.Server.ID, nil
		case !report.isOnlyReport():
			continue
		case slices.ContainsFunc(report.Events, traceEvent.isBoundary):
			return "", errTraceLost
		default:
			return "", unreachable(opIdentify, errors.New("the stream does not listen on its subjects"))
		}
	}
}

// claimViolation aborts the pending trace if err is a permission violation that it caused. nats.go
// reports the subject only as text.
func (s *traceState) claimViolation(err error) bool {
	pending := s.pending.Load()
	if pending == nil || !errors.Is(err, nats.ErrPermissionViolation) {
		return false
	}

	switch {
	case strings.Contains(err.Error(), strconv.Quote(pending.inbox)):
		pending.abort(errTraceDenied)
	case strings.Contains(err.Error(), strconv.Quote(pending.subject)):
		pending.abort(errSubjectDenied)
	default:
		return false
	}

	return true
}

// traceReport is what one server did with a traced message. See MsgTraceEvent in nats-server.
type traceReport struct {
	Server struct {
		ID string `json:"id"`
	} `json:"server"`

	// Hops is the number of servers that the message was forwarded to.
	Hops int `json:"hops"`

	// Events begins with the arrival of the message.
	Events []traceEvent `json:"events"`
}

// traceEvent is one step within a server. Its Type is "js" if the message reached a stream, and "si"
// if it was passed to another account through a service import.
type traceEvent struct {
	Type   string `json:"type"`
	Kind   int    `json:"kind"`
	Stream string `json:"stream"`
	Error  string `json:"error"`
}

func (r traceReport) reached(stream string) bool {
	return slices.ContainsFunc(r.Events, func(e traceEvent) bool { return e.Type == "js" && e.Stream == stream })
}

// isOnlyReport reports whether the connected server accepted the message and forwarded it nowhere.
// If it rejected the message, a permission violation follows.
func (r traceReport) isOnlyReport() bool {
	const kindClient = 0

	if r.Hops > 0 || len(r.Events) == 0 {
		return false
	}

	return r.Events[0].Kind == kindClient && r.Events[0].Error == ""
}

// isBoundary reports whether the message was bound for another account, or was withheld from a
// server that does not support tracing.
func (e traceEvent) isBoundary() bool {
	return e.Type == "si" || e.Error != ""
}

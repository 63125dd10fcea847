package app

import (
	"context"
	"encoding/json"
	"fmt"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/admin/setup"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/forwarder"
	"github.com/outbox-cdc/outbox-cdc/internal/reconcile"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/store/slot"
	"github.com/outbox-cdc/outbox-cdc/internal/store/stream"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

const (
	// resumeTimeout exceeds the longest pause between two attempts of a forwarder.
	resumeTimeout      = 8 * time.Second
	resumePollInterval = 50 * time.Millisecond

	// reconnectTimeout is how long a running forwarder may have no connection, as after an error.
	reconnectTimeout = 500 * time.Millisecond
)

// RecoverResult is the result of [App.Recover].
type RecoverResult struct {
	reconcile.RecoverResult

	// NewStream is nil unless the stream was missing.
	NewStream *NewStream `json:"new_stream,omitempty"`

	// NoForwarder means that none is running, so that nothing is published yet.
	NoForwarder bool `json:"no_forwarder,omitempty"`
}

// NewStream is a stream that takes the place of a missing one, and has none of its consumers.
type NewStream struct {
	Name   string          `json:"name"`
	Config json.RawMessage `json:"config"`

	// OmitsSources means that the former stream had sources.
	OmitsSources bool `json:"omits_sources,omitempty"`
}

// Recover creates the stream if it is missing, and calls [reconcile.Recover]. If a forwarder is running, it then
// waits a few seconds for that to resume, so that the status no longer shows what has been repaired.
func (a *App) Recover(ctx context.Context, opts reconcile.RecoverOptions) (RecoverResult, error) {
	opts.Log = a.cfg.Log

	var result RecoverResult

	err := a.run(ctx, a.selector.loadStored, withNATS, func(op *Operation) error {
		created, err := op.ensureStream(ctx, opts.DryRun)
		if err != nil {
			return err
		}

		reader := op.Stream()

		if created != nil {
			result.NewStream = created

			if opts.DryRun {
				reader = plannedStream{Stream: reader, name: created.Name}
			}
		}

		result.RecoverResult, err = reconcile.Recover(ctx, op.Conn, reader, op.Outbox, opts)

		return err
	})

	// This takes another connection, because a forwarder may need the lock that the first one has held.
	if err == nil {
		result.NoForwarder, err = operate(ctx, a, a.selector.loadStored, withoutNATS, func(op *Operation) (bool, error) {
			return op.waitForForwarder(ctx, opts.DryRun)
		})
	}

	// A repeated command finds the stream, and could not tell the user this.
	hasCreatedStream := result.NewStream != nil && !opts.DryRun
	if err != nil && hasCreatedStream {
		a.cfg.Log.Warn("stream created", "stream", result.NewStream.Name, "effect", "the consumers of the former stream are gone")
	}

	return result, err
}

// ensureStream creates a missing stream. If the stream exists, it records its configuration, and returns nil.
func (op *Operation) ensureStream(ctx context.Context, dryRun bool) (*NewStream, error) {
	if err := rules.Recoverable(ctx, op.Conn, op.Outbox); err != nil {
		return nil, err
	}

	info, err := op.nats.StreamStatus(ctx, op.Outbox.Stream)

	switch {
	case err != nil:
		return nil, err
	case !info.Exists:
		return op.replaceStream(ctx, dryRun)
	case dryRun:
		return nil, nil
	default:
		return nil, setup.RecordStream(ctx, op.Conn, op.nats, op.Outbox)
	}
}

func (op *Operation) replaceStream(ctx context.Context, dryRun bool) (*NewStream, error) {
	former, err := ledger.New(op.Conn, op.Outbox).Source.StreamConfig(ctx)
	if err != nil {
		return nil, err
	}

	if former == nil {
		message := fmt.Sprintf("stream %q does not exist, and no configuration has been recorded for it", op.Outbox.Stream)
		hint := op.Outbox.Command("setup") + " # with the login of the NATS administrator; choose its limits with --max-age and --max-bytes"

		return nil, fault.NewOperator(fault.CodeStreamError, message, hint, nil)
	}

	config := former.Replacement(stream.Spec{})

	encoded, err := config.JSON()
	if err != nil {
		return nil, err
	}

	if !dryRun {
		if err := setup.ReplaceStream(ctx, op.nats, op.Outbox, config); err != nil {
			return nil, err
		}
	}

	return &NewStream{Name: op.Outbox.Stream, Config: encoded, OmitsSources: former.HasSources()}, nil
}

// plannedStream stands for the empty stream that a dry run has not created.
type plannedStream struct {
	ledger.Stream

	name string
}

func (s plannedStream) Status(context.Context) (sink.StreamStatus, error) {
	now := time.Now()

	return sink.StreamStatus{Exists: true, Name: s.name, CreatedAt: now, ServerTime: now}, nil
}

func (plannedStream) Message(context.Context, uint64) (*stream.MessageInfo, error) {
	return nil, nil
}

func (plannedStream) FirstFrom(context.Context, uint64) (*stream.MessageInfo, error) {
	return nil, nil
}

func (plannedStream) FirstSince(context.Context, time.Time) (*stream.MessageInfo, error) {
	return nil, nil
}

// waitForForwarder reports whether no forwarder is running. Otherwise it waits until one is streaming, for at most
// resumeTimeout, and not at all in a dry run.
func (op *Operation) waitForForwarder(ctx context.Context, dryRun bool) (isAbsent bool, err error) {
	isAbsent = true
	timeout := reconnectTimeout

	for startedAt := time.Now(); time.Since(startedAt) < timeout; {
		activity, err := slot.ReadActivity(ctx, op.Conn, op.Outbox.Slot)
		if err != nil {
			return false, err
		}

		report, err := ledger.New(op.Conn, op.Outbox).Reports.LastReport(ctx)
		if err != nil {
			return false, err
		}

		if len(activity.Connections) > 0 {
			hasResumed := activity.Leader() != nil && report.State == string(forwarder.Streaming)
			if hasResumed || dryRun {
				return false, nil
			}

			isAbsent = false
			timeout = resumeTimeout
		}

		select {
		case <-time.After(resumePollInterval):
		case <-ctx.Done():
			return false, ctx.Err()
		}
	}

	return isAbsent, nil
}

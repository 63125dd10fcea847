package check

import (
	"context"
	"regexp"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/jsadmin"
	"github.com/outbox-cdc/outbox-cdc/internal/preflight"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// minDuplicateWindow covers a publish that is delayed by the ack timeout and a change of leader.
const minDuplicateWindow = 30 * time.Second

// maxAgeFlag is the limit that the fixes recommend.
const maxAgeFlag = "--max-age 30d"

// checkRetention warns about limits that make a stream reject events or drop them unread.
func (fs *report) checkRetention(ctx context.Context, nats *jsadmin.Client, stream sink.StreamStatus) {
	maxBytesFlag := "--max-bytes=-1"

	if stream.MaxBytes > 0 {
		account := nats.StorageLimits(ctx, stream.Replicas)

		// Such an account rejects an unlimited stream, so the limit can only be raised.
		if account.MaxBytesRequired {
			maxBytesFlag = "--max-bytes BYTES"
		}

		if stream.MaxBytes >= account.Quota {
			fs.Warn(fault.CodeStreamQuota, preflight.EditStream(stream, "--max-bytes %s", preflight.NATSSize(account.Quota/10*9)),
				"stream %s has a max_bytes of %d, the account's entire storage: when it is full, delivery stops",
				stream.Name, stream.MaxBytes)
		}
	}

	fs.checkStreamLimits(stream, maxBytesFlag)
	fs.checkUndetectableLoss(stream)
	fs.checkRepublish(ctx, nats, stream)
	fs.checkConsumers(ctx, nats, stream, maxBytesFlag)
}

// mappedToken matches a token of a destination that stands for a part of the original subject.
var mappedToken = regexp.MustCompile(`\{\{[^}]*\}\}|\$\d+`)

// checkRepublish warns about a second stream that is fed by republishing. The copies keep the header
// Nats-Expected-Stream, so that stream silently rejects them.
func (fs *report) checkRepublish(ctx context.Context, nats *jsadmin.Client, stream sink.StreamStatus) {
	if stream.RepublishTo == "" {
		return
	}

	// Without the permission to list streams, one has to be assumed.
	targets, err := nats.StreamsCovering(ctx, mappedToken.ReplaceAllString(stream.RepublishTo, "*"))
	if err != nil {
		targets = []string{"STREAM"}
	}

	for _, target := range targets {
		fs.Warn(fault.CodeStreamRepublish, "nats stream edit "+target+" --source "+stream.Name+" # instead of republishing",
			"stream %s republishes to %s, but stream %s rejects those messages: they have the header Nats-Expected-Stream",
			stream.Name, stream.RepublishTo, target)
	}
}

// checkUndetectableLoss warns about a stream in which a lost message looks like a consumed one.
func (fs *report) checkUndetectableLoss(stream sink.StreamStatus) {
	if stream.Retention == "limits" || stream.Replicas > 1 {
		return
	}

	fix := "set sync_interval: always in nats-server, or give the stream replicas in a cluster"
	if stream.Clustered && stream.ServerVersion.SupportsReplicas() {
		fix = preflight.EditStream(stream, "--replicas %d # or set sync_interval: always in nats-server", preflight.RecommendedReplicas)
	}

	fs.Warn(fault.CodeStreamPowerFailure, fix,
		"stream %s has %s retention and a single replica: unless nats-server syncs every write, "+
			"a power failure can lose messages without a trace", stream.Name, stream.Retention)
}

func (fs *report) checkStreamLimits(stream sink.StreamStatus, maxBytesFlag string) {
	if stream.MaxMsgs > 0 || stream.MaxBytes > 0 {
		effect := "it drops its oldest events, read or not"
		if stream.Discard == "new" {
			effect = "delivery stops"
		}

		// Without any limit, the stream would fill the server's storage instead.
		flags := "--max-msgs=-1 " + maxBytesFlag
		if stream.MaxAge <= 0 {
			flags = maxAgeFlag + " " + flags
		}

		fs.Warn(fault.CodeStreamLimit, preflight.EditStream(stream, "%s", flags),
			"stream %s has %d messages (max_msgs %d) and %d bytes (max_bytes %d): when it is full, %s",
			stream.Name, stream.Messages, stream.MaxMsgs, stream.Bytes, stream.MaxBytes, effect)
	}

	if isUnlimited := max(stream.MaxMsgs, stream.MaxBytes, int64(stream.MaxAge)) <= 0; isUnlimited && stream.Retention == "limits" {
		fs.Warn(fault.CodeStreamUnlimited, preflight.EditStream(stream, "%s # longer than any consumer may be down", maxAgeFlag),
			"stream %s has no limit: it grows until the server's storage is full, and then delivery stops", stream.Name)
	}

	if stream.Retention == "interest" && stream.Consumers == 0 {
		fs.Warn(fault.CodeStreamNoInterest, "nats consumer add "+stream.Name,
			"stream %s has interest retention and no consumer: it discards every event", stream.Name)
	}

	if stream.MaxMsgSize > 0 {
		fs.Warn(fault.CodeStreamMessageSize, preflight.EditStream(stream, "--max-msg-size=-1"),
			"stream %s has a max_msg_size of %d bytes: larger events become dead letters", stream.Name, stream.MaxMsgSize)
	}

	if stream.MaxMsgsPerSubj > 0 {
		fs.Warn(fault.CodeStreamPerSubject, preflight.EditStream(stream, "--max-msgs-per-subject=-1"),
			"stream %s keeps %d messages per subject: it drops older events unread", stream.Name, stream.MaxMsgsPerSubj)
	}

	if stream.DuplicateWindow < minDuplicateWindow {
		fs.Warn(fault.CodeStreamWindow, preflight.EditStream(stream, "--dupe-window 2m"),
			"stream %s has a duplicate window of %s: if it has other publishers, a late duplicate may be stored",
			stream.Name, stream.DuplicateWindow)
	}
}

// checkConsumers warns about consumers whose next message the stream has already dropped.
func (fs *report) checkConsumers(ctx context.Context, nats *jsadmin.Client, stream sink.StreamStatus, maxBytesFlag string) {
	lagging, err := nats.ConsumersBehind(ctx, stream.Name, stream.FirstSequence)
	if err != nil {
		fs.Warn(fault.CodeStreamConsumers, "nats consumer report "+stream.Name, "%s", err)
	}

	fix := preflight.EditStream(stream, "--max-age DURATION --max-msgs=-1 %s", maxBytesFlag)

	for _, consumer := range lagging {
		// It is no longer known whether the dropped messages matched the consumer's filter.
		if consumer.Filtered {
			fs.Warn(fault.CodeStreamMaybeDropped, fix,
				"consumer %s may have missed up to %d messages that stream %s has dropped",
				consumer.Name, consumer.Dropped, stream.Name)
			continue
		}

		fs.Warn(fault.CodeStreamDropped, fix,
			"stream %s has dropped %d messages that consumer %s had not acknowledged",
			stream.Name, consumer.Dropped, consumer.Name)
	}
}

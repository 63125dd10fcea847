package check

import (
	"context"
	"regexp"
	"time"

	"github.com/dustin/go-humanize/english"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/store/stream"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// minDuplicateWindow covers a publish that is delayed by the ack timeout and a change of leader.
const minDuplicateWindow = 30 * time.Second

// maxAgeFlag is the limit that the fixes recommend.
const maxAgeFlag = "--max-age 30d"

// connectAndInspectNATS opens c.nats, and reads the stream's status into c.stream. An error is kept in
// c.natsFailure, so that checkStream can list it after the findings about PostgreSQL.
func (c *fullCheck) connectAndInspectNATS(ctx context.Context) {
	var err error
	if c.nats, err = stream.Dial(ctx, c.NATS); err != nil {
		c.natsFailure = rules.Findings{failure(err, fixNATSConnection)}
		return
	}

	// Without a definition, the name of the stream would be a guess.
	if c.Outbox.Stream == "" {
		return
	}

	info, err := c.nats.StreamStatus(ctx, c.Outbox.Stream)
	if err != nil {
		c.natsFailure = rules.Findings{failure(err, fixJetStream)}
		return
	}

	c.stream = info
	c.natsSkew = time.Until(info.ServerTime)
}

// checkStream reports whether NATS is reachable, and has a stream that fits the outbox.
func (c *fullCheck) checkStream(ctx context.Context) {
	c.findings.Append(c.natsFailure...)

	if !c.isStreamInspected() {
		return
	}

	findings, err := rules.Stream(ctx, c.nats, c.stream, stream.Spec{Name: c.Outbox.Stream}, c.Outbox)
	c.findings.Append(findings...)
	c.addError(err, fixJetStream)
}

// checkPublishing checks the permissions to publish to an existing stream, and the settings that put
// its events at risk.
func (c *fullCheck) checkPublishing(ctx context.Context) {
	if !c.stream.Exists {
		return
	}

	c.checkPublisher(ctx)
	c.findings.checkStreamRisks(ctx, c.nats, c.stream)
	c.findings.checkClock(fault.CodeStreamClock, "NATS", c.natsSkew)
	c.noteDeletedMessages()
}

// noteDeletedMessages reports the count without a warning, which no repair could clear: a restored event gets a
// new sequence, and the old one stays empty.
func (c *fullCheck) noteDeletedMessages() {
	if deleted := c.stream.DeletedMessages(); deleted > 0 {
		c.findings.Add(rules.LevelOK, fault.CodeStreamDeletedMessages, c.Outbox.Command("verify")+" # shows whether events are missing",
			"stream %s has %s", c.stream.Name, english.Plural(int(deleted), "deleted message", ""))
	}
}

// checkPublisher opens a forwarder's publisher, which verifies its permissions without storing a
// message.
func (c *fullCheck) checkPublisher(ctx context.Context) {
	if c.findings.About(fault.ComponentStream).Fault() != nil {
		return
	}

	publisher, err := sink.NewPublisher(ctx, sink.PublisherConfig{
		Client:  c.NATS,
		Stream:  c.Outbox.Stream,
		Subject: c.Outbox.Subject,
	})
	if err != nil {
		c.addError(err, fixPublishing)
		return
	}

	publisher.Close()
}

// checkStreamRisks warns about settings that make a stream reject events, or lose them unread.
func (fs *report) checkStreamRisks(ctx context.Context, nats *stream.Client, info sink.StreamStatus) {
	// The fixes lift the size limit with this flag.
	maxBytesFlag := "--max-bytes=-1"

	if info.MaxBytes > 0 {
		account := nats.StorageLimits(ctx, info.Replicas)

		// Such an account rejects an unlimited stream, so the limit can only be raised.
		if account.MaxBytesRequired {
			maxBytesFlag = "--max-bytes BYTES"
		}

		if info.MaxBytes >= account.Quota {
			fs.Warn(fault.CodeStreamQuota, rules.EditStream(info, "--max-bytes %s", rules.NATSSize(account.Quota/10*9)),
				"stream %s has a max_bytes of %d, the account's entire storage: when it is full, delivery stops",
				info.Name, info.MaxBytes)
		}
	}

	fs.checkStreamLimits(info, maxBytesFlag)
	fs.checkUndetectableLoss(info)
	fs.checkCurrentReplicas(ctx, nats, info)
	fs.checkRepublish(ctx, nats, info)
	fs.checkConsumers(ctx, nats, info, maxBytesFlag)
}

// A follower of a busy stream is often behind for a moment, so it gets several chances to be current.
const (
	replicaReadings     = 10
	replicaPollInterval = 200 * time.Millisecond
)

// checkCurrentReplicas warns if a replica of the stream is down or stays behind.
func (fs *report) checkCurrentReplicas(ctx context.Context, nats *stream.Client, info sink.StreamStatus) {
	followers := info.CurrentFollowers

	for range replicaReadings {
		if followers+1 >= info.Replicas {
			return
		}

		select {
		case <-time.After(replicaPollInterval):
		case <-ctx.Done():
			return
		}

		latest, err := nats.StreamStatus(ctx, info.Name)
		if err != nil {
			break // The earlier readings stand.
		}

		followers = max(followers, latest.CurrentFollowers)
	}

	if current := followers + 1; current < info.Replicas {
		fs.Warn(fault.CodeStreamReplicas, "start the servers of the NATS cluster that are down, or wait until they have caught up",
			"only %d of the %d replicas of stream %s are current: delivery stops without a majority", current, info.Replicas, info.Name)
	}
}

// mappedToken matches a token of a destination that stands for a part of the original subject.
var mappedToken = regexp.MustCompile(`\{\{[^}]*\}\}|\$\d+`)

// checkRepublish warns about a second stream that is fed by republishing. The copies keep the header
// Nats-Expected-Stream, so that stream silently rejects them.
func (fs *report) checkRepublish(ctx context.Context, nats *stream.Client, info sink.StreamStatus) {
	if info.RepublishTo == "" {
		return
	}

	// Without the permission to list streams, assume that such a stream exists, and use a placeholder.
	targets, err := nats.StreamsCovering(ctx, mappedToken.ReplaceAllString(info.RepublishTo, "*"))
	if err != nil {
		targets = []string{"STREAM"}
	}

	for _, target := range targets {
		fs.Warn(fault.CodeStreamRepublish, "nats stream edit "+target+" --source "+info.Name+" # instead of republishing",
			"stream %s republishes to %s, but stream %s rejects those messages: they have the header Nats-Expected-Stream",
			info.Name, info.RepublishTo, target)
	}
}

// checkUndetectableLoss warns about a stream in which a lost message looks like a consumed one.
func (fs *report) checkUndetectableLoss(info sink.StreamStatus) {
	if info.Retention == "limits" || info.Replicas > 1 {
		return
	}

	fix := "set sync_interval: always in nats-server, or give the stream replicas in a cluster"
	if info.Clustered && info.ServerVersion.SupportsReplicas() {
		fix = rules.EditStream(info, "--replicas %d # or set sync_interval: always in nats-server", rules.RecommendedReplicas)
	}

	fs.Warn(fault.CodeStreamPowerFailure, fix,
		"stream %s has %s retention and a single replica: unless nats-server syncs every write, "+
			"a power failure can lose messages without a trace", info.Name, info.Retention)
}

// checkStreamLimits warns about limits that drop or reject events, and about the absence of any limit.
// maxBytesFlag is the flag of the nats CLI that lifts the size limit.
func (fs *report) checkStreamLimits(info sink.StreamStatus, maxBytesFlag string) {
	if info.MaxMsgs > 0 || info.MaxBytes > 0 {
		effect := "it drops its oldest events, read or not"
		if info.Discard == "new" {
			effect = "delivery stops"
		}

		// Without any limit, the stream would fill the server's storage instead.
		flags := "--max-msgs=-1 " + maxBytesFlag
		if info.MaxAge <= 0 {
			flags = maxAgeFlag + " " + flags
		}

		fs.Warn(fault.CodeStreamLimit, rules.EditStream(info, "%s", flags),
			"stream %s has %d messages (max_msgs %d) and %d bytes (max_bytes %d): when it is full, %s",
			info.Name, info.Messages, info.MaxMsgs, info.Bytes, info.MaxBytes, effect)
	}

	if isUnlimited := max(info.MaxMsgs, info.MaxBytes, int64(info.MaxAge)) <= 0; isUnlimited && info.Retention == "limits" {
		fs.Warn(fault.CodeStreamUnlimited, rules.EditStream(info, "%s # longer than any consumer may be down", maxAgeFlag),
			"stream %s has no limit: it grows until the server's storage is full, and then delivery stops", info.Name)
	}

	if info.Retention == "interest" && info.Consumers == 0 {
		fs.Warn(fault.CodeStreamNoInterest, "nats consumer add "+info.Name,
			"stream %s has interest retention and no consumer: it discards every event", info.Name)
	}

	if info.MaxMsgSize > 0 {
		fs.Warn(fault.CodeStreamMessageSize, rules.EditStream(info, "--max-msg-size=-1"),
			"stream %s has a max_msg_size of %d bytes: larger events become dead letters", info.Name, info.MaxMsgSize)
	}

	if info.MaxMsgsPerSubj > 0 {
		fs.Warn(fault.CodeStreamPerSubject, rules.EditStream(info, "--max-msgs-per-subject=-1"),
			"stream %s keeps %d messages per subject: it drops older events unread", info.Name, info.MaxMsgsPerSubj)
	}

	if info.DuplicateWindow < minDuplicateWindow {
		fix := rules.EditStream(info, "--dupe-window 2m")

		// NATS refuses a duplicate window that is longer than max_age.
		if 0 < info.MaxAge && info.MaxAge < 2*time.Minute {
			fix = rules.EditStream(info, "--dupe-window 2m --max-age 2m")
		}

		fs.Warn(fault.CodeStreamWindow, fix,
			"stream %s has a duplicate window of %s: if the stream has other publishers, a duplicate that arrives later may be stored",
			info.Name, info.DuplicateWindow)
	}
}

// checkConsumers warns about consumers whose next message the stream has already dropped.
func (fs *report) checkConsumers(ctx context.Context, nats *stream.Client, info sink.StreamStatus, maxBytesFlag string) {
	lagging, err := nats.ConsumersBehind(ctx, info.Name, info.FirstSequence)
	if err != nil {
		fs.Warn(fault.CodeStreamConsumers, "nats consumer report "+info.Name, "%s", err)
	}

	fix := rules.EditStream(info, "--max-age DURATION --max-msgs=-1 %s", maxBytesFlag)

	for _, consumer := range lagging {
		// It is no longer known whether the dropped messages matched the consumer's filter.
		if consumer.Filtered {
			fs.Warn(fault.CodeStreamMaybeDropped, fix,
				"consumer %s may have missed up to %d messages that stream %s has dropped",
				consumer.Name, consumer.Dropped, info.Name)
			continue
		}

		fs.Warn(fault.CodeStreamDropped, fix,
			"stream %s has dropped %d messages that consumer %s had not acknowledged",
			info.Name, consumer.Dropped, consumer.Name)
	}
}

//go:build soak

package operations

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// setUpNATS starts the servers, and returns their URLs.
func (s *site) setUpNATS(setup outboxSetup) (url string) {
	// The configuration already has a block named jetstream. NATS reads a second one only under another spelling.
	const syncAlways = "\nJetStream { sync_interval: always }"

	config := denyOneEventType
	if setup.isStandard {
		config += syncAlways
	}

	if setup.isReplicated {
		s.nats, url = testenv.NATSCluster(s.t, "", 3, config)

		return url
	}

	server := testenv.NATS(s.t, config)
	s.nats = map[string]*testenv.NATSServer{"n1": server}

	return server.URL()
}

// waitForNATS waits until a cluster can place a replica on each server, and each stream has a leader.
func (s *site) waitForNATS() {
	s.t.Helper()

	if !s.orders.setup.isReplicated {
		return
	}

	testenv.Eventually(s.t, 4*testenv.Timeout, func() error {
		probe := jetstream.StreamConfig{Name: testenv.UniqueName("PROBE"), Replicas: len(s.nats)}
		ctx := testenv.Context(s.t, 5*time.Second)

		if _, err := s.js.CreateStream(ctx, probe); err != nil {
			return err
		}

		return s.js.DeleteStream(ctx, probe.Name)
	})

	for _, p := range s.pipelines() {
		p.readStreamInfo()
	}
}

// readStreamInfo waits for the stream's leader. It returns nil if there is no stream.
func (p *pipeline) readStreamInfo() (info *jetstream.StreamInfo) {
	p.TB.Helper()

	testenv.Eventually(p.TB, 4*testenv.Timeout, func() error {
		stream, err := p.site.js.Stream(testenv.Context(p.TB, 2*time.Second), p.Stream)

		switch {
		case errors.Is(err, jetstream.ErrStreamNotFound):
			return nil
		case err != nil:
			return err
		case len(p.site.nats) > 1 && stream.CachedInfo().Cluster.Leader == "":
			return errors.New("the stream has no leader")
		}

		info = stream.CachedInfo()

		return nil
	})

	return info
}

// readStreamState fails the seed if there is no stream.
func (p *pipeline) readStreamState() jetstream.StreamState {
	p.TB.Helper()

	info := p.readStreamInfo()
	if info == nil {
		p.site.failf("stream %s does not exist", p.Stream)
	}

	return info.State
}

// hasStream reports false after an operation has deleted the stream, until a hint has created another.
func (p *pipeline) hasStream() bool { return p.readStreamInfo() != nil }

func (s *site) stopNATS() {
	for _, server := range s.nats {
		server.Stop()
	}

	s.beginOutage(natsDown, func() {
		for _, server := range s.nats {
			server.Start()
		}

		s.waitForNATS()
	})
}

// killNATS kills the stream's leader.
func (s *site) killNATS() {
	server := s.nats["n1"]
	if info := s.orders.readStreamInfo(); info != nil && s.orders.setup.isReplicated {
		server = s.nats[info.Cluster.Leader]
	}

	server.Kill()
	server.Start()
	s.waitForNATS()
}

// killAllNATS stands in for a power failure of servers that write each message to disk before they acknowledge it.
func (s *site) killAllNATS() {
	for _, server := range s.nats {
		server.Kill()
	}

	for _, server := range s.nats {
		server.Start()
	}

	s.waitForNATS()
}

func (s *site) restartNATS() {
	for _, server := range s.nats {
		server.Stop()
		s.produce()
		server.Start()
		s.waitForNATS()
	}
}

// unconsumed has a few events published that no consumer receives, and then runs a function that destroys them.
func (s *site) unconsumed(by *exemption, before, destroy func()) {
	s.orders.consumer.paused(func() {
		s.refunds.consumer.paused(func() {
			before()
			s.produce()

			// After another operation, the events may not be published in time, which is a case too.
			s.orders.shell("outbox-cdc wait --timeout 2s")
			destroy()

			for _, p := range s.pipelines() {
				p.noteRowsOfDestroyedMessages()
				p.consumer.noteDestroyed(p.readStored(), by)
			}
		})
	})
}

func (s *site) rollBackStreams() {
	var snapshot *testenv.StoreSnapshot

	// To the outbox, this is a restore of every stream.
	s.unconsumed(
		byRestoredStream,
		func() { snapshot = testenv.SnapshotStores(s.t, slices.Collect(maps.Values(s.nats))...) },
		func() {
			snapshot.PowerFailure()
			s.waitForNATS()
		},
	)
}

func (s *site) replaceStream() {
	if !s.orders.hasStream() {
		return
	}

	s.unconsumed(
		byRebuiltStream,
		func() {},
		func() { s.RecreateStream(func(*jetstream.StreamConfig) {}) },
	)
	s.allowPrunedEvents(byPrunedAndStreamDeleted)
}

// deleteStream leaves it to the hints to create another one.
func (s *site) deleteStream() {
	if !s.orders.hasStream() {
		return
	}

	s.unconsumed(byRebuiltStream, func() {}, s.removeStream)
	s.allowPrunedEvents(byPrunedAndStreamDeleted)
	s.thisRound.isStreamDeleted = true
}

// purgeStream removes what has been consumed. That includes the newest message, unless the forwarders are behind.
func (s *site) purgeStream() {
	if !s.orders.hasStream() {
		return
	}

	s.producer.paused(func() {
		consumed := s.orders.drain()
		if s.orders.setup.isStreamShared {
			consumed = min(consumed, s.refunds.drain())
		}

		// The sequence 1 would purge everything.
		if consumed > 0 {
			s.allowPurgedEvents(consumed)
			s.Purge(jetstream.WithPurgeSequence(consumed + 1))

			isPurged := func(a arrival) bool { return a.sequence <= consumed }
			s.orders.consumer.noteRemovedEarly(isPurged, s.orders.journal, byEarlyPurge)
		}
	})

	if s.thisRound.isStreamRestored {
		s.allowPrunedEvents(byPrunedAndBackupPurged)
	}
}

// consumedMessages returns the messages whose deletion cannot be mistaken for a purge. The consumer has received
// them, so only the stream is missing them afterward.
func (s *site) consumedMessages() []arrival {
	if !s.orders.hasStream() {
		return nil
	}

	consumed := s.orders.drain()
	stored := slices.DeleteFunc(s.orders.readStored(), func(a arrival) bool { return a.sequence > consumed })

	// In a shared stream, a deletion within the receipt of the oldest message can pass for retention.
	if s.orders.setup.isStreamShared && len(stored) > 0 {
		s.takePrecaution(bySharedStreamExpiry)

		oldest := stored[0]

		return slices.DeleteFunc(stored, func(a arrival) bool { return time.Duration(a.storedAt-oldest.storedAt) < maxReceiptSpan })
	}

	// To delete the oldest message is to purge it.
	return stored[min(1, len(stored)):]
}

// deleteAndRestoreMessages takes an old message, whose row is usually pruned, a recent one, and any other. Status
// stays green, so someone on call has to run verify.
func (s *site) deleteAndRestoreMessages() {
	s.getToGreen()

	messages := s.consumedMessages()
	if len(messages) == 0 {
		return
	}

	recent := max(0, len(messages)-1-s.random.IntN(3))
	deleted := []arrival{messages[0], messages[recent], messages[s.random.IntN(len(messages))]}
	s.destroyMessages(deleted...)

	p := s.orders
	journal := p.entries()
	remaining := p.readStored()
	isAnyRestorable := false

	for _, message := range deleted {
		entry := journal[message.number]

		switch {
		case slices.ContainsFunc(remaining, func(a arrival) bool { return a.number == entry.number }):
			// A replay has left another message of this event.
		case entry.hasNoRow():
			entry.mayBeAbsent = byOnlyCopyDeleted
		default:
			isAnyRestorable = true
		}
	}

	if isAnyRestorable {
		p.try("outbox-cdc prune --retention " + rowRetention)
		p.followHintOfVerify()
		s.getToGreen()
	}
}

// eraseSomeEvent deletes a row, and then its message.
func (s *site) eraseSomeEvent() {
	const deleteSQL = `DELETE FROM %s WHERE (%s ->> 'number')::int = %d`

	messages := s.consumedMessages()
	if len(messages) == 0 {
		return
	}

	message := messages[max(0, len(messages)-1-s.random.IntN(10))]

	s.orders.notePrunedRows()
	s.orders.mayReportUnnamedLoss = byFalseIncident

	erased := s.orders.entries()[message.number]
	erased.isRowDeleted = true
	erased.mayBeAbsent = byErasure

	s.Exec(fmt.Sprintf(deleteSQL, s.Table, s.orders.payloadColumn, message.number))
	s.destroyMessages(message)
}

func (s *site) destroyMessages(messages ...arrival) {
	journal := s.orders.entries()

	for i, message := range messages {
		if slices.Contains(messages[:i], message) {
			continue
		}

		s.note("  deleting message %d of event %v", message.sequence, journal[message.number])
		s.DeleteMessages(message.sequence)
	}

	isDeleted := func(received arrival) bool {
		return slices.ContainsFunc(messages, func(a arrival) bool { return a.messageKey == received.messageKey })
	}

	s.orders.consumer.noteRemovedEarly(isDeleted, journal, byEarlyDeletion)
	s.orders.noteRowsOfDestroyedMessages()
}

// restoreEarlierStream goes back to a backup, after retention has relied on newer messages.
func (s *site) restoreEarlierStream() {
	if !s.orders.hasStream() {
		return
	}

	restore := s.takeStreamBackup()

	s.produce()
	s.pruneDelivered()
	restore()
}

// restoreFormerStream deletes a stream that has been in use for longer than its messages and their rows are kept.
// Its backup is restored only after the hints have led to another stream, which has lower sequences.
func (s *site) restoreFormerStream() {
	const agedOutEvents = 300

	if s.orders.setup.isWorkQueue {
		s.takePrecaution(byFormerWorkQueue)

		return
	}

	s.producer.commit(agedOutEvents)
	s.getToGreen()
	s.pruneDelivered()
	s.purgeStream()

	s.produce()
	s.getToGreen()
	restore := s.takeStreamBackup()

	s.deleteStream()
	s.produce()
	s.getToGreen()

	restore()
}

// pruneDelivered lets the receipts so far become old enough for prune.
func (s *site) pruneDelivered() {
	s.orders.shell("outbox-cdc wait --timeout 2s")
	e2e.Pause(s.t.Context(), time.Second)
	s.prune()
}

// takeStreamBackup returns a function that restores the backup, once its messages have been consumed.
func (s *site) takeStreamBackup() func() {
	restore := s.BackUpStream()
	s.orders.drain()

	replace := func() {
		if s.orders.setup.isStreamShared {
			s.takePrecaution(bySharedStreamRestore)
			s.stopAllForwarders()

			defer s.orders.startForwarders()
			defer s.refunds.startForwarders()
		}

		replaced := s.orders.readStreamState()

		restore()
		s.waitForNATS()

		restored := s.orders.readStreamState()
		s.thisRound.isStreamRestored = true
		s.note("  restoring sequences from %d over a stream that ended at %d", restored.FirstSeq, replaced.LastSeq)
	}

	return func() { s.unconsumed(byRestoredStream, func() {}, replace) }
}

func (s *site) removeStream() {
	testenv.DeleteStream(s.t, s.js, s.Stream)
	s.waitForNATS()
}

package ledger_test

import (
	"errors"
	"maps"
	"slices"
	"testing"

	"github.com/jackc/pglogrepl"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/store/continuity"
	"github.com/outbox-cdc/outbox-cdc/internal/store/eventid"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/store/republish"
	"github.com/outbox-cdc/outbox-cdc/internal/store/statedb"
	"github.com/outbox-cdc/outbox-cdc/internal/test/outboxtest"
)

func (l leader) holdSlot() statedb.Session {
	l.t.Helper()

	return statedb.Session{Slot: l.Outbox.Slot, WalsenderPID: l.HoldSlot(), Timeline: 1}
}

func (l leader) enqueue(reason republish.Reason, notBefore pglogrepl.LSN, ids ...string) {
	l.t.Helper()

	request := republish.Request{Reason: reason, NotBefore: notBefore, AfterID: l.head().ID}
	_, err := l.Ledger.Queue.Enqueue(l.Context(), request, eventid.Listed(ids))
	l.must(err)
}

// expectScheduled schedules the due requests from an LSN on, and checks the events that are then queued there.
func (l leader) expectScheduled(session statedb.Session, lsn pglogrepl.LSN, want ...ledger.Event) {
	l.t.Helper()

	var wantLast decode.Position
	for i := range want {
		wantLast = at(lsn, uint64(i))
		want[i].Position = wantLast
	}

	last, err := l.Ledger.Queue.Schedule(l.Context(), session, at(lsn, 0))
	l.must(err)

	queued, err := l.Ledger.Queue.EntriesAfter(l.Context(), at(lsn-1, 0))
	l.must(err)

	var got []ledger.Event
	for _, r := range queued {
		got = append(got, r.Events...)
	}

	if !slices.Equal(got, want) || last != wantLast {
		l.t.Fatalf("scheduled %+v up to %s, want %+v", got, last, want)
	}
}

func TestRequestsAreScheduledInOrderWhenDue(t *testing.T) {
	t.Parallel()

	l := newLeader(t)
	session := l.holdSlot()

	l.enqueue(republish.ReasonReplay, 208, "late")
	l.enqueue(republish.ReasonRecover, 0, "b", "a")
	l.enqueue(republish.ReasonReplay, 104, "c")

	l.expectScheduled(session, 103,
		copyOf("b", republish.ReasonRecover), copyOf("a", republish.ReasonRecover), copyOf("c", republish.ReasonReplay))
	l.expectScheduled(session, 199)

	if head := l.head(); head.RequestLSN != 208 {
		t.Errorf("got %+v, want a request that waits for LSN 208", head)
	}

	l.expectScheduled(session, 207, copyOf("late", republish.ReasonReplay))

	// A receipt supersedes only the requests that it has passed entirely.
	l.store(ledger.Receipt{Mark: ledger.Mark{Position: at(103, 1)}})
	l.ExpectIDs(outboxtest.Requested, "late", "c")
}

func TestCopiesFollowWhatAFormerLeaderMaySend(t *testing.T) {
	t.Parallel()

	l := newLeader(t)
	session := l.holdSlot()

	l.enqueue(republish.ReasonReplay, 104, "replayed")
	l.enqueue(republish.ReasonRecover, 104, "recovered")

	_, err := l.Ledger.Sessions.Resume(l.Context(), session, l.Fingerprint())
	l.must(err)

	l.expectScheduled(session, 103, copyOf("recovered", republish.ReasonRecover))

	if head := l.head(); head.RequestLSN < l.SlotLSN() {
		t.Errorf("got %+v, want a request that waits for the start of the session", head)
	}
}

func TestSchedulingDropsOnlyServedEvents(t *testing.T) {
	t.Parallel()

	// The session is on timeline 1.
	const formerTimeline = 0

	for _, tc := range []struct {
		name      string
		requested republish.Reason
		published republish.Reason
		timeline  uint32
		isServed  bool
	}{
		{name: "recovery after the original", requested: republish.ReasonRecover, timeline: 1, isServed: true},
		{name: "recovery after a copy", requested: republish.ReasonRecover, published: republish.ReasonReplay, timeline: 1, isServed: true},
		{name: "replay after the original", requested: republish.ReasonReplay, timeline: formerTimeline},
		{name: "replay after another", requested: republish.ReasonReplay, published: republish.ReasonReplay, timeline: 1},
		{
			name:      "replay whose positions a failover has lost",
			requested: republish.ReasonReplay, published: republish.ReasonReplay, timeline: formerTimeline, isServed: true,
		},
	} {
		t.Run(tc.name, func(t *testing.T) {
			l := newLeader(t)
			l.enqueue(tc.requested, 0, "a", "b")

			published := copyOf("a", tc.published)
			published.Position.Timeline = tc.timeline
			l.store(ledger.Receipt{Events: []ledger.Event{published}})

			want := []ledger.Event{copyOf("a", tc.requested), copyOf("b", tc.requested)}
			if tc.isServed {
				want = want[1:]
			}

			l.expectScheduled(l.holdSlot(), 103, want...)
		})
	}
}

func TestFullyServedRequestIsDeleted(t *testing.T) {
	t.Parallel()

	l := newLeader(t)
	l.enqueue(republish.ReasonRecover, 0, "a")
	l.store(ledger.Receipt{Events: []ledger.Event{{ID: "a"}}})
	l.expectScheduled(l.holdSlot(), 103)

	if head := l.head(); head.HasQueued {
		t.Errorf("got %+v, want nothing queued", head)
	}
}

func TestOnlyTheSlotHolderSchedulesRequests(t *testing.T) {
	t.Parallel()

	l := newLeader(t)
	session := l.holdSlot()
	l.enqueue(republish.ReasonReplay, 0, "a")

	for _, stale := range []statedb.Session{
		{Slot: session.Slot, WalsenderPID: session.WalsenderPID + 1, Timeline: 1},
		{Slot: session.Slot, WalsenderPID: session.WalsenderPID, Timeline: 2},
	} {
		if _, err := l.Ledger.Queue.Schedule(l.Context(), stale, at(55, 0)); !errors.Is(err, statedb.ErrConflict) {
			t.Errorf("%+v: got %v, want a conflict", stale, err)
		}
	}

	l.expectScheduled(session, 103, copyOf("a", republish.ReasonReplay))
}

func TestUnscheduledEventsKeepTheirOrderAndReasons(t *testing.T) {
	t.Parallel()

	l := newLeader(t)
	session := l.holdSlot()
	before := l.head()

	// The stream loses an ordinary event and a retry. A replay is requested after them.
	retried := ledger.Event{ID: "retried", Position: at(16, 1), Republished: string(republish.ReasonRetry), DeadLetter: 7}
	l.store(ledger.Receipt{Events: []ledger.Event{{ID: "ordinary", Position: at(16, 0)}, retried}, Mark: ledger.Mark{Position: at(16, 1)}})

	lost := continuity.History{LastIntact: ledger.Receipt{Number: before.Number}, Newest: ledger.Receipt{Number: l.head().Number}}
	l.must(l.Ledger.Log.Rewind(l.Context(), lost.Rewind(ledger.Queued)))

	l.enqueue(republish.ReasonReplay, 0, "replayed")
	_, err := l.Ledger.Queue.Schedule(l.Context(), session, at(55, 0))
	l.must(err)

	l.must(l.Ledger.Queue.Unschedule(l.Context()))

	l.expectScheduled(session, 103, copyOf("ordinary", republish.ReasonRecover), retried, copyOf("replayed", republish.ReasonReplay))
}

func TestRequestsAndReceiptsShareTheirIDs(t *testing.T) {
	t.Parallel()

	l := newLeader(t)
	l.store(ledger.Receipt{})
	firstID := l.head().ID

	l.enqueue(republish.ReasonReplay, 0, "a")

	// Logical replication copies the rows, but leaves the sequence at its start.
	l.Exec("ALTER TABLE outbox_cdc.outbox_receipt ALTER id RESTART")
	l.store(ledger.Receipt{})
	l.Exec("ALTER TABLE outbox_cdc.outbox_receipt ALTER id RESTART")
	l.enqueue(republish.ReasonRecover, 0, "b")

	if got := l.head().ID; got != firstID+3 {
		t.Errorf("the newest ID is %d, want %d", got, firstID+3)
	}

	l.ExpectIDs(l.Ledger.Events.AccountedFor(firstID+2), "b")
}

func TestDeliveriesCountFromAScheduledRecovery(t *testing.T) {
	t.Parallel()

	l := newLeader(t)
	session := l.holdSlot()

	expectDelivered := func(want map[string]decode.Position) {
		t.Helper()

		if got, err := l.Ledger.Queue.DeliveredSinceRecovery(l.Context(), at(299, 0)); err != nil || !maps.Equal(got, want) {
			t.Errorf("got %v and %v, want %v", got, err, want)
		}
	}

	l.store(ledger.Receipt{Events: []ledger.Event{{ID: "older", Position: at(96, 0)}}})
	l.enqueue(republish.ReasonRecover, 0, "late", "missed")
	expectDelivered(nil)

	l.expectScheduled(session, 299, copyOf("late", republish.ReasonRecover), copyOf("missed", republish.ReasonRecover))
	l.store(ledger.Receipt{Events: []ledger.Event{{ID: "late", Position: at(200, 0)}}, Mark: ledger.Mark{Position: at(200, 0)}})
	l.store(ledger.Receipt{Events: []ledger.Event{{ID: "missed", Position: at(299, 1)}}})

	expectDelivered(map[string]decode.Position{"late": at(200, 0)})
}

func TestDeliveriesCountFromARefilledRecovery(t *testing.T) {
	t.Parallel()

	l := newLeader(t)

	deliver := func(id string, reason republish.Reason, position decode.Position) {
		event := copyOf(id, reason)
		event.Position = position

		l.store(ledger.Receipt{Events: []ledger.Event{event}, Mark: ledger.Mark{Position: position}})
	}

	deliver("older", "", at(96, 0))
	intact := l.head()

	deliver("late", republish.ReasonRecover, at(299, 0))
	deliver("newer", "", at(400, 0))
	deliver("newest", "", at(504, 0))

	lost := continuity.History{LastIntact: ledger.Receipt{Number: intact.Number}, Newest: ledger.Receipt{Number: l.head().Number}}
	l.must(l.Ledger.Log.Rewind(l.Context(), lost.Rewind(ledger.Queued)))

	deliver("late", "", at(200, 0))

	got, err := l.Ledger.Queue.DeliveredSinceRecovery(l.Context(), at(504, 0))
	if want := map[string]decode.Position{"late": at(200, 0)}; err != nil || !maps.Equal(got, want) {
		t.Errorf("got %v and %v, want %v", got, err, want)
	}
}

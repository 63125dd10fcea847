package damage

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"time"

	"github.com/dustin/go-humanize/english"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/continuity"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/store/statedb"
)

// Store reads the damage of one outbox. It is safe for concurrent use if its connection is.
type Store struct {
	ledger ledger.Ledger
}

// New returns the Store of an outbox.
func New(conn statedb.Conn, outbox definition.Outbox) Store {
	return Store{ledger: ledger.New(conn, outbox)}
}

// List lists the problems with events that need an operator. There are three kinds:
//   - [Missing] events have outbox rows but no messages. The recover command publishes them.
//   - [ledger.Lost] events have neither rows nor messages.
//   - [ledger.Orphaned] events have messages, but a failover has destroyed their rows.
//
// The last two are called incidents: nothing can repair them, and the operator can only accept them.
// Every command that reports, repairs or accepts damage uses this value, so the commands cannot
// disagree.
type List []Item

// Missing is a kind of [List]. Unlike the other values of [ledger.State], it is never stored in a receipt.
const Missing ledger.State = "missing"

// Cause is how some damage has come about.
type Cause string

const (
	// CauseGap means that the rows have no receipt, and that the slot will not deliver them.
	CauseGap Cause = "gap"

	// CauseFormerStream means that the messages were in a stream that another one has replaced.
	CauseFormerStream Cause = "former-stream"
)

// GapReason explains [CauseGap].
const GapReason = "these rows have no record of delivery"

// Limits on the event IDs that an [Item] lists.
const (
	// FewIDs suits a document that is refreshed every few seconds.
	FewIDs = 100

	// ManyIDs suits a command.
	ManyIDs = 100_000
)

// Item is the damage of one kind and cause.
type Item struct {
	// ID has 8 hexadecimal digits. It changes if further events suffer the same damage.
	ID string `json:"id"`

	// Kind is [Missing], [ledger.Lost] or [ledger.Orphaned]. Cause is empty for an incident that a receipt records.
	Kind  ledger.State `json:"kind"`
	Cause Cause        `json:"cause,omitempty"`

	// Reason is a clause that explains the cause.
	Reason string `json:"reason"`

	// Events counts the events. An Unnamed loss counts as 1. For CauseFormerStream, it is an upper
	// bound: the number of recorded deliveries to that stream.
	Events int64 `json:"events"`

	// EventIDs lists the first of them, as far as they are known. It is not nil.
	EventIDs []string `json:"event_ids"`

	// Unnamed reports whether the slot was interrupted while rows were being deleted, which may have lost
	// any number of events.
	Unnamed bool `json:"unnamed"`

	// Since is when an incident was recorded, or nil.
	Since *time.Time `json:"since"`

	// LastReceiptID is the newest receipt of an incident, up to which [ledger.IncidentLog.Accept] closes it.
	LastReceiptID int64 `json:"-"`
}

// damageID derives an ID from values that no other occurrence of damage has.
func damageID(values ...any) string {
	sum := sha256.Sum256(fmt.Appendln(nil, values...))

	return hex.EncodeToString(sum[:4])
}

const unnamedLossReason = "the slot was interrupted, and rows are deleted by something other than prune"

// Describe returns one clause that says what has happened, and names up to maxIDs events.
func (i Item) Describe(maxIDs int) string {
	const unnamed = "events may be lost: " + unnamedLossReason

	count := i.Events
	if i.Unnamed {
		count--
	}

	switch {
	case i.Cause == CauseFormerStream && count == 0:
		return i.Reason
	case i.Cause == CauseFormerStream:
		return fmt.Sprintf("up to %s missing (%s)", english.Plural(int(count), "event", ""), i.Reason)
	case count == 0:
		return unnamed
	}

	text := fmt.Sprintf("%s %s (%s)", english.Plural(int(count), "event", ""), i.Kind, i.Reason)

	if listed := i.EventIDs[:min(len(i.EventIDs), maxIDs)]; len(listed) > 0 {
		text += ": " + strings.Join(listed, ", ")

		if more := count - int64(len(listed)); more > 0 {
			text += fmt.Sprintf(" and %d more", more)
		}
	}

	if i.Unnamed {
		text += "; further " + unnamed
	}

	return text
}

// OfKind returns the items of some kinds. The result is not nil.
func (d List) OfKind(kinds ...ledger.State) List {
	selected := List{}

	for _, item := range d {
		if slices.Contains(kinds, item.Kind) {
			selected = append(selected, item)
		}
	}

	return selected
}

// Incidents returns the items that no command can repair. The result is not nil.
func (d List) Incidents() List {
	return d.OfKind(ledger.Lost, ledger.Orphaned)
}

// Events returns the number of events of a kind.
func (d List) Events(kind ledger.State) (count int64) {
	for _, item := range d.OfKind(kind) {
		count += item.Events
	}

	return count
}

// All returns [Store.OfStream] and [Store.Recorded], with up to [ManyIDs] events each. The result is
// not nil.
func (s Store) All(ctx context.Context, history continuity.History) (List, error) {
	inStream, err := s.OfStream(ctx, history)
	if err != nil {
		return nil, err
	}

	recorded, err := s.Recorded(ctx, ManyIDs)

	return append(append(List{}, inStream...), recorded...), err
}

// OfStream returns the damage that only the stream reveals, which is [CauseFormerStream]. If history does not show
// that, it makes no request.
func (s Store) OfStream(ctx context.Context, history continuity.History) (List, error) {
	if history.Outcome != continuity.Recreated {
		return nil, nil
	}

	queued, err := s.QueueLen(ctx, history)
	item := FormerStream(history)
	item.Events = queued.Refills

	return List{item}, err
}

// FormerStream returns the item for a stream that was [continuity.Recreated]. It leaves Events zero.
func FormerStream(history continuity.History) Item {
	return Item{
		ID:       damageID(CauseFormerStream, history.Stream.CreatedAt.UnixMilli(), history.Newest.Number, history.Newest.Mark.MessageID),
		Kind:     Missing,
		Cause:    CauseFormerStream,
		Reason:   fmt.Sprintf("stream %q was recreated, and is not the one to which the events were delivered", history.Stream.Name),
		EventIDs: []string{},
	}
}

// Recorded returns the damage that is recorded in PostgreSQL: the rows that the slot has
// missed, and the incidents. Each item lists up to maxIDs events.
func (s Store) Recorded(ctx context.Context, maxIDs int) (List, error) {
	gap, err := s.reportedGap(ctx, maxIDs)
	if err != nil {
		return nil, err
	}

	incidents, err := s.OpenIncidents(ctx, maxIDs)

	return append(gap, incidents...), err
}

// reportedGap returns the gap as one item with up to maxIDs event IDs, or nil if there is no gap.
func (s Store) reportedGap(ctx context.Context, maxIDs int) (List, error) {
	gap, err := s.ledger.Reports.Gap(ctx, maxIDs)
	if err != nil || gap.Events == 0 {
		return nil, err
	}

	return List{{
		ID:       damageID(CauseGap, gap.LastID, gap.Events, gap.EventIDs[0]),
		Kind:     Missing,
		Cause:    CauseGap,
		Reason:   GapReason,
		Events:   gap.Events,
		EventIDs: gap.EventIDs,
	}}, nil
}

// OpenIncidents returns the open incidents: at most one item for each kind, with up to maxIDs event IDs.
func (s Store) OpenIncidents(ctx context.Context, maxIDs int) (List, error) {
	reasons := map[ledger.State]string{
		ledger.Lost:     "both the message and the row are gone",
		ledger.Orphaned: "published, but lost by PostgreSQL in a failover or restore",
	}

	incidents, err := s.ledger.Reports.OpenIncidents(ctx, maxIDs)

	items := make(List, len(incidents))
	for i, found := range incidents {
		items[i] = Item{
			ID:            damageID(found.Kind, found.LastReceiptID, found.Until.UnixMicro(), found.Events),
			Kind:          found.Kind,
			Reason:        reasons[found.Kind],
			Events:        found.Events,
			EventIDs:      found.EventIDs,
			Unnamed:       found.Unnamed,
			Since:         &found.Since,
			LastReceiptID: found.LastReceiptID,
		}
	}

	return items, err
}

// LogUnnamedLoss logs that events may be lost whose IDs are unknown, because neither a slot nor a row
// is left to name them.
func LogUnnamedLoss(log *slog.Logger, hint string) {
	log.Error("events may be lost", "code", fault.CodeIncident, "reason", unnamedLossReason, "hint", hint)
}

// QueueLen counts the queued events. It includes those that history shows the stream to have lost, although no leader
// has queued them yet.
func (s Store) QueueLen(ctx context.Context, history continuity.History) (ledger.QueueLen, error) {
	return s.ledger.Queue.LenAfterRewind(ctx, history.LastIntact.Number, history.Newest.Number)
}

// Read returns the missing, lost and orphaned events, and whether the stream still has what it has
// acknowledged. If stream is nil, it returns only the damage that the ledger has recorded.
func Read(ctx context.Context, conn *pg.Conn, stream continuity.Stream, outbox definition.Outbox) (List, continuity.History, error) {
	history, err := continuity.Check(ctx, ledger.New(conn, outbox).Log, stream)
	if err != nil {
		return nil, history, err
	}

	items, err := New(conn, outbox).All(ctx, history)

	return items, history, err
}

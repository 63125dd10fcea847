package show

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/jackc/pglogrepl"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/deadletter"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/store/outboxtable"
	"github.com/outbox-cdc/outbox-cdc/internal/store/slot"
	"github.com/outbox-cdc/outbox-cdc/internal/store/stream"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

const (
	// peekTimeout limits the search of the slot. Without its result, the whole ledger is searched instead.
	peekTimeout = 2 * time.Second

	// rowlessPeekTimeout applies if none of the events has a row. Most such events have been pruned, or never existed.
	rowlessPeekTimeout = 300 * time.Millisecond
)

// Options select events by event ID or by aggregate.
type Options struct {
	Selection outboxtable.Selection

	// Limit is the number of newest events to return. It must be positive.
	Limit int
}

// search is one call of [Find].
type search struct {
	conn   *pg.Conn
	outbox definition.Outbox
	ledger ledger.Ledger
	table  outboxtable.Table

	// stream must not be used unless hasStream is set.
	stream    stream.Reader
	hasStream bool

	// events are ordered oldest first. Their state is empty until it is known.
	events []*Event

	mentions    ledger.Mentions
	deadLetters map[string]deadletter.Record
	inGap       map[string]bool
	continuity  ledger.Continuity

	// inSlot is nil if the slot has not been read.
	inSlot map[string]bool

	// partlySearched are the events without a row that the middle of the ledger may still name.
	partlySearched []string
}

// Find returns the newest matching events, oldest first. It fails with [fault.CodeEventUnknown] if there are none.
//
// An event whose row has been deleted is found by its ID. By its aggregate, it is found only if it is a dead letter
// or orphaned, because nothing else records the aggregate.
//
// The client may be nil. A receipt then counts as a delivery, and the consumers are unknown.
func Find(ctx context.Context, conn *pg.Conn, client *stream.Client, outbox definition.Outbox, opts Options) ([]*Event, error) {
	s := &search{conn: conn, outbox: outbox, ledger: ledger.New(conn, outbox)}

	if client != nil {
		s.stream = client.Reader(outbox.Stream)
		s.hasStream = true
	}

	if err := s.selectEvents(ctx, opts); err != nil {
		return nil, err
	}

	if err := s.gatherEvidence(ctx); err != nil {
		return nil, err
	}

	for _, event := range s.events {
		if err := s.determineState(ctx, event); err != nil {
			return nil, err
		}
	}

	events := slices.DeleteFunc(s.events, func(e *Event) bool { return e.State == "" })
	if len(events) == 0 {
		return nil, s.noMatch(ctx, opts.Selection)
	}

	events = events[max(0, len(events)-opts.Limit):]
	if !s.hasStream {
		return events, nil
	}

	consumers, err := client.Consumers(ctx, outbox.Stream)
	if err != nil {
		return nil, err
	}

	for _, event := range events {
		event.addConsumers(consumers)
	}

	return events, nil
}

// namesAggregate reports whether an event ID has the form TYPE/ID, and the table has rows of that aggregate.
func (s *search) namesAggregate(ctx context.Context, eventID string) bool {
	aggregateType, aggregateID, _ := strings.Cut(eventID, "/")
	if aggregateType == "" || aggregateID == "" {
		return false
	}

	// The table may have no such columns.
	rows, err := s.table.Newest(ctx, s.conn, outboxtable.Selection{AggregateType: aggregateType, AggregateID: aggregateID}, 1)

	return err == nil && len(rows) > 0
}

func (s *search) noMatch(ctx context.Context, selection outboxtable.Selection) error {
	if ids := selection.EventIDs; len(ids) == 1 && s.namesAggregate(ctx, ids[0]) {
		message := fmt.Sprintf("found no event with the ID %s, but table %s has an aggregate of that name", ids[0], s.outbox.Table)

		return fault.NewOperator(fault.CodeEventUnknown, message, s.outbox.Command("show --aggregate "+definition.QuoteShell(ids[0])), nil)
	}

	if len(selection.EventIDs) > 0 && s.inSlot == nil {
		message := fmt.Sprintf("found no such event in table %s or the receipts, and the slot could not be searched for it", s.outbox.Table)

		return fault.NewOperator(fault.CodeEventUnknown, message, s.outbox.Command("wait")+" # then try again", nil)
	}

	if len(s.partlySearched) > 0 {
		message := fmt.Sprintf("neither table %s nor the oldest and newest receipts have such an event", s.outbox.Table)
		hint := s.ledger.Search.OperatorSQL(s.partlySearched) + " -- searches the others, in case its row was deleted"

		return fault.NewOperator(fault.CodeEventUnknown, message, hint, nil)
	}

	if len(selection.EventIDs) > 0 {
		message := fmt.Sprintf("neither table %s nor the receipts have such an event", s.outbox.Table)

		return fault.NewOperator(fault.CodeEventUnknown, message, "check the event ID, and that the producer's transaction has committed", nil)
	}

	message := fmt.Sprintf("table %s has no event of aggregate %s/%s", s.outbox.Table, selection.AggregateType, selection.AggregateID)
	hint := s.outbox.Command("show --event-id ID") + " # also finds an event whose row has been pruned"

	return fault.NewOperator(fault.CodeEventUnknown, message, hint, nil)
}

// selectEvents lists the candidates: first those without a row, which are usually older, and then the rows.
func (s *search) selectEvents(ctx context.Context, opts Options) error {
	table, err := outboxtable.Describe(ctx, s.conn, s.outbox)
	if err != nil {
		return err
	}

	s.table = table
	selection := opts.Selection

	rows, err := table.Newest(ctx, s.conn, selection, max(opts.Limit, len(selection.EventIDs)))
	if err != nil {
		return err
	}

	template, err := sink.ParseTemplate(s.outbox.Subject, s.outbox.Columns)
	if err != nil {
		return err
	}

	encoder := sink.NewEncoder(sink.EncoderConfig{Template: template})
	for _, row := range rows {
		s.events = append(s.events, eventOfRow(row, encoder))
	}

	otherIDs := slices.Clone(selection.EventIDs)
	if len(otherIDs) == 0 {
		if otherIDs, err = s.rowlessEventsOf(ctx, table, selection); err != nil {
			return err
		}
	}

	for _, id := range slices.Backward(otherIDs) {
		// PostgreSQL accepts a UUID in either case.
		if table.HasUUIDs() {
			id = strings.ToLower(id)
		}

		if !slices.ContainsFunc(s.events, func(e *Event) bool { return e.EventID == id }) {
			s.events = slices.Insert(s.events, 0, &Event{EventID: ledger.NormalizeID(id)})
		}
	}

	return s.addOrphans(ctx, selection)
}

// rowlessEventsOf returns the open dead letters of an aggregate whose rows have been deleted.
func (s *search) rowlessEventsOf(ctx context.Context, table outboxtable.Table, aggregate outboxtable.Selection) ([]string, error) {
	records, err := deadletter.OfAggregate(ctx, s.conn, s.outbox, aggregate.AggregateType, aggregate.AggregateID)
	if err != nil {
		return nil, err
	}

	var ids []string

	for _, record := range records {
		if record.EventID != nil {
			ids = append(ids, *record.EventID)
		}
	}

	hasRow, err := table.Existing(ctx, s.conn, ids)

	return slices.DeleteFunc(ids, func(id string) bool { return hasRow[id] }), err
}

// gatherEvidence reads everything that bears on the events whose state is not known yet. An event moves from the
// slot to the ledger, and between the ledger and the dead letters, so the order of the steps matters.
func (s *search) gatherEvidence(ctx context.Context) (err error) {
	var ids []string

	rows := map[string]ledger.Insertion{}

	for _, event := range s.events {
		if event.State == "" {
			ids = append(ids, event.EventID)
			rows[event.EventID] = event.insertion()
		}
	}

	if s.mentions, err = s.ledger.Search.FindSince(ctx, ids, rows); err != nil {
		return err
	}
	if err := s.readDeadLetters(ctx, ids); err != nil {
		return err
	}

	ids = slices.DeleteFunc(ids, s.isAccountedFor)
	if len(ids) > 0 {
		if err := s.explainAbsence(ctx, ids, rows); err != nil {
			return err
		}
	}

	if s.hasStream {
		s.continuity, err = ledger.CheckContinuity(ctx, s.ledger.Log, s.stream)
	}

	return err
}

// explainAbsence looks further for events that have no receipt where one was to be expected.
func (s *search) explainAbsence(ctx context.Context, ids []string, rows map[string]ledger.Insertion) error {
	// The slot also has the events whose rows were deleted at once.
	timeout := rowlessPeekTimeout
	if slices.ContainsFunc(ids, func(id string) bool { return rows[id].XID != 0 }) {
		timeout = peekTimeout
	}

	s.peekSlot(ctx, ids, timeout)

	ids = slices.DeleteFunc(ids, s.isAccountedFor)

	isComplete, err := s.ledger.Search.FindAnywhere(ctx, s.mentions, ids, rows)
	if err != nil {
		return err
	}

	if !isComplete {
		s.partlySearched = ids
	}

	if err := s.readDeadLetters(ctx, ids); err != nil {
		return err
	}

	if s.inGap, err = s.ledger.Events.Among(ctx, ids, s.ledger.Events.Gap()); err != nil {
		return err
	}

	isUnexplained := func(id string) bool { return rows[id].XID != 0 && !s.isAccountedFor(id) && !s.inGap[id] }
	if s.inSlot == nil || !slices.ContainsFunc(ids, isUnexplained) {
		return nil
	}

	return s.lookAgain(ctx, ids, rows)
}

// lookAgain rules out that a row is missing from the slot only because its commit has not been flushed yet.
func (s *search) lookAgain(ctx context.Context, ids []string, rows map[string]ledger.Insertion) error {
	if err := slot.WaitForAsyncCommits(ctx, s.conn); err != nil {
		return err
	}

	s.peekSlot(ctx, ids, peekTimeout)

	found, err := s.ledger.Search.FindSince(ctx, ids, rows)
	if err != nil {
		return err
	}

	maps.Copy(s.mentions, found)

	return s.readDeadLetters(ctx, ids)
}

func (s *search) isAccountedFor(id string) bool {
	_, isMentioned := s.mention(id)
	_, isDeadLetter := s.deadLetters[id]

	return isMentioned || isDeadLetter || s.inSlot[id]
}

// mention ignores an incident if the table has a row with that ID, which a sequence may have issued again.
func (s *search) mention(id string) (ledger.Mention, bool) {
	m, isMentioned := s.mentions[id]
	hasRow := slices.ContainsFunc(s.events, func(e *Event) bool { return e.EventID == id && e.hasRow() })
	isIncident := m.State == ledger.Lost || m.State == ledger.Orphaned
	isAnotherEvent := isIncident && hasRow

	return m, isMentioned && !isAnotherEvent
}

// readDeadLetters adds the open ones.
func (s *search) readDeadLetters(ctx context.Context, ids []string) error {
	records, err := deadletter.OfEvents(ctx, s.conn, s.outbox, ids)

	if s.deadLetters == nil {
		s.deadLetters = map[string]deadletter.Record{}
	}

	for _, record := range records {
		s.deadLetters[*record.EventID] = record
	}

	return err
}

// holdsNothing reports whether a slot needs replacement, or has reached the end of the WAL.
func holdsNothing(info *slot.Info) bool {
	return info.Health() != slot.Usable || (info.LagBytes != nil && *info.LagBytes <= 0)
}

// peekSlot adds to inSlot if the slot can be read in time, and otherwise sets it to nil.
func (s *search) peekSlot(ctx context.Context, ids []string, timeout time.Duration) {
	if info, err := slot.Read(ctx, s.conn, s.outbox.Slot); err == nil && holdsNothing(info) {
		s.inSlot = map[string]bool{}

		return
	}

	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()

	inSlot := map[string]bool{}
	maps.Copy(inSlot, s.inSlot)
	s.inSlot = nil

	err := slot.PeekCopy(ctx, s.conn, s.outbox, func(id string, _ pglogrepl.LSN) {
		if slices.Contains(ids, id) {
			inSlot[id] = true
		}
	})
	if err == nil {
		s.inSlot = inSlot
	}
}

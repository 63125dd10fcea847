package show

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/deadletter"
	"github.com/outbox-cdc/outbox-cdc/internal/store/eventid"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/store/outboxtable"
	"github.com/outbox-cdc/outbox-cdc/internal/store/stream"
	"github.com/outbox-cdc/outbox-cdc/sink"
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

	// events are ordered oldest first.
	events []*Event

	// locateEvents sets the remaining fields. The maps are by event ID. records has what the
	// receipts, PostgreSQL's record of deliveries, say about each event. inGap has the rows that the slot
	// is known to have skipped. continuity says whether the stream still matches the receipts.
	records     ledger.EventRecords
	deadLetters map[string]deadletter.Record
	inGap       map[string]bool
	continuity  ledger.Continuity

	// inSlot is nil if the slot has not been read.
	inSlot map[string]bool

	// lastSearchedReceipt is the ID of the newest receipt that has been searched.
	lastSearchedReceipt int64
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

	if err := s.locateEvents(ctx); err != nil {
		return nil, err
	}

	for _, event := range s.events {
		if err := s.setState(ctx, event); err != nil {
			return nil, err
		}
	}

	events := slices.DeleteFunc(s.events, func(e *Event) bool { return e.State == undetermined })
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

// selectEvents lists the candidates: first those without a row, which are usually older, and then the rows.
func (s *search) selectEvents(ctx context.Context, opts Options) error {
	table, err := outboxtable.Describe(ctx, s.conn, s.outbox)
	if err != nil {
		return err
	}

	s.table = table

	selection, err := table.Resolve(ctx, s.conn, opts.Selection)
	if err != nil {
		return err
	}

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
			s.events = slices.Insert(s.events, 0, &Event{EventID: eventid.Normalize(id)})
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

// noMatch returns the error of a search that has found no event. It claims only as much as was
// searched, and its hint says how to search the rest.
func (s *search) noMatch(ctx context.Context, selection outboxtable.Selection) error {
	if ids := selection.EventIDs; len(ids) == 1 && s.namesAggregate(ctx, ids[0]) {
		message := fmt.Sprintf("found no event with the ID %s, but table %s has an aggregate of that name", ids[0], s.outbox.Table)

		return fault.NewOperator(fault.CodeEventUnknown, message, s.outbox.Command("show --aggregate "+definition.QuoteShell(ids[0])), nil)
	}

	if len(selection.EventIDs) > 0 && !s.wasSlotSearched() {
		message := fmt.Sprintf("found no such event in table %s or the receipts, and the slot could not be searched for it", s.outbox.Table)

		return fault.NewOperator(fault.CodeEventUnknown, message, s.outbox.Command("wait")+" # then try again", nil)
	}

	if len(selection.EventIDs) > 0 {
		message := fmt.Sprintf("neither table %s nor the receipts have such an event", s.outbox.Table)

		return fault.NewOperator(fault.CodeEventUnknown, message, "check the event ID, and that the producer's transaction has committed", nil)
	}

	message := fmt.Sprintf("table %s has no event of aggregate %s/%s", s.outbox.Table, selection.AggregateType, selection.AggregateID)
	hint := s.outbox.Command("show --event-id ID") + " # also finds an event whose row has been pruned"

	return fault.NewOperator(fault.CodeEventUnknown, message, hint, nil)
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

package show

import (
	"context"
	"fmt"
	"strings"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/store/outboxtable"
)

// noMatch returns the error of a search that has found no event. It claims only as much as was
// searched, and its hint says how to search the rest.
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

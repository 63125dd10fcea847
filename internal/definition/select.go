package definition

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
)

// Select returns the outbox that a request names, or else the one with the default name. It fails if
// the request contradicts that outbox. It never falls back to the only outbox that happens to exist,
// because a restarted forwarder could then switch to another service's outbox.
//
// If no outbox is defined at all, the error has the code [fault.CodeNotSetUp]. If only others are, it
// has the code [fault.CodeOutboxUnknown].
func Select(outboxes []Outbox, request Request) (Outbox, error) {
	if len(outboxes) == 0 {
		// The suggested command has to be valid.
		if err := request.Propose().Validate(); err != nil {
			return Outbox{}, err
		}

		return Outbox{}, NotSetUpError(request.Propose())
	}

	name := cmp.Or(request.Slot, DefaultSlot)
	if outbox, found := find(outboxes, name); found {
		return outbox, request.Assert(outbox)
	}

	err := fault.NewUsage(fmt.Sprintf("there is no outbox %s; this database has: %s", name, listNames(outboxes)), hintName)
	err.Code = fault.CodeOutboxUnknown

	return Outbox{}, err
}

// NotSetUpError is for a state schema without any outbox. Its hint sets up the proposed one.
func NotSetUpError(proposed Outbox) error {
	message := fmt.Sprintf("no outbox is defined in schema %s of this database", proposed.StateSchema)
	hint := proposed.Command("setup") + " # as the owner of the database, and as the NATS administrator"

	return fault.NewOperator(fault.CodeNotSetUp, message, hint, nil)
}

const hintName = "name one of them with --slot"

// AmbiguityError returns the usage error for a request that names none of several outboxes.
func AmbiguityError(outboxes []Outbox) error {
	return fault.NewUsage("this database has several outboxes: "+listNames(outboxes), hintName)
}

func listNames(outboxes []Outbox) string {
	names := make([]string, len(outboxes))
	for i, outbox := range outboxes {
		names[i] = outbox.Slot
	}

	return strings.Join(names, ", ")
}

func find(outboxes []Outbox, slot string) (Outbox, bool) {
	i := slices.IndexFunc(outboxes, func(outbox Outbox) bool { return outbox.Slot == slot })
	if i < 0 {
		return Outbox{}, false
	}

	return outboxes[i], true
}

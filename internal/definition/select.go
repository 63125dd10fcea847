package definition

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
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

		message := fmt.Sprintf("no outbox is defined in schema %s of this database", request.Schema())
		hint := request.Propose().Command("setup") + " # as the owner, with the login of the NATS administrator"

		return Outbox{}, fault.NewOperator(fault.CodeNotSetUp, message, hint, nil)
	}

	name := cmp.Or(request.Slot, DefaultSlot)
	if outbox, found := find(outboxes, name); found {
		return outbox, request.Assert(outbox)
	}

	err := fault.NewUsage(fmt.Sprintf("there is no outbox %s; this database has: %s", name, listNames(outboxes)), hintName)
	err.Code = fault.CodeOutboxUnknown

	return Outbox{}, err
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

// Reload returns the current definition of an outbox that was loaded earlier. If it has been removed
// since, or is being removed, the error has the code [fault.CodeOutboxRemoved].
func Reload(ctx context.Context, conn *pg.Conn, earlier Outbox) (Outbox, error) {
	outboxes, err := List(ctx, conn, earlier.StateSchema)
	if err != nil {
		return earlier, err
	}

	current, found := find(outboxes, earlier.Slot)
	if current.Unreadable != nil {
		return earlier, current.Unreadable
	}

	// If a fixed setting differs, the outbox was uninstalled and another was set up under its name.
	if _, isAnother := FixedDifference(earlier, current); !found || isAnother {
		message := fmt.Sprintf("outbox %s has been uninstalled", earlier.Slot)
		hint := Outbox{StateSchema: earlier.StateSchema, Lifecycle: Stored}.Command("status")

		return earlier, fault.NewOperator(fault.CodeOutboxRemoved, message, hint, nil)
	}

	return current, RefuseUnusable(current)
}

// RefuseUnusable returns an error with the code [fault.CodeOutboxRemoved] if the outbox is being removed,
// and otherwise why its definition is unreadable, if it is.
func RefuseUnusable(outbox Outbox) error {
	if outbox.Lifecycle != Removing {
		return outbox.Unreadable
	}

	message := fmt.Sprintf("outbox %s is being uninstalled", outbox.Slot)

	// With several outboxes, uninstall requires even the default name.
	finish := outbox.CommandLine("uninstall --yes").With("slot", outbox.Slot)

	return fault.NewOperator(fault.CodeOutboxRemoved, message, finish.String()+" # only if that was interrupted", nil)
}

package forwarder

import (
	"sync/atomic"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/deadletter"
)

// hinter words errors and commands for the current definition of the outbox, which may change
// between sessions.
type hinter struct {
	outbox atomic.Pointer[definition.Outbox]
}

func (h *hinter) setOutbox(outbox definition.Outbox) {
	h.outbox.Store(&outbox)
}

// command is [definition.Outbox.Command].
func (h *hinter) command(command string) string {
	return h.outbox.Load().Command(command)
}

// retry returns the command that retries a dead letter, and what has to be corrected before.
func (h *hinter) retry(selector, reasonCode string) string {
	return h.command("dead-letter retry "+selector) + " # first " + deadletter.FixFor(reasonCode, *h.outbox.Load())
}

// describe is [fault.Describe].
func (h *hinter) describe(err error) (message, hint string) {
	return fault.Describe(h.outbox.Load().CompleteHint(pg.Explain(err)), h.command("check"))
}

// failureAttrs describes the failure of a background task, which is retried. It includes the hint
// only if operator action is required.
func (h *hinter) failureAttrs(err error, effect string) []any {
	reason, hint := h.describe(err)

	attrs := []any{"reason", reason, "effect", effect}
	if fault.Classify(err).Class != fault.Transient {
		attrs = append(attrs, "hint", hint)
	}

	return attrs
}

// hasStoredDefinition reports whether the definition has been read from PostgreSQL.
func (h *hinter) hasStoredDefinition() bool {
	return h.outbox.Load().Phase == definition.Stored
}

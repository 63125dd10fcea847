package reporting

import (
	"sync/atomic"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
)

// SetOutbox replaces the definition that hints refer to.
func (r *Reporter) SetOutbox(outbox definition.Outbox) {
	r.hints.setOutbox(outbox)
}

// Command returns the command line that runs a subcommand, such as "status", for this outbox.
func (r *Reporter) Command(command string) string {
	return r.hints.outbox().Command(command)
}

// FailureAttrs returns the log attributes for the failure of a background task, which is retried. They include
// the hint only if operator action is required.
func (r *Reporter) FailureAttrs(err error, effect string) []any {
	reason, hint := r.hints.describe(err)

	attrs := []any{"reason", reason, "effect", effect}
	if fault.Classify(err).Class != fault.Transient {
		attrs = append(attrs, "hint", hint)
	}

	return attrs
}

// hinter words errors and commands for the current definition of the outbox, which may change
// between sessions.
type hinter struct {
	current atomic.Pointer[definition.Outbox]
}

func (h *hinter) setOutbox(outbox definition.Outbox) {
	h.current.Store(&outbox)
}

func (h *hinter) outbox() definition.Outbox {
	return *h.current.Load()
}

// retry returns the command that retries a dead letter, and what has to be corrected before.
func (h *hinter) retry(selector, reasonCode string) string {
	outbox := h.outbox()

	return outbox.Command("dead-letter retry "+selector) + " # first " + rules.DeadLetterFix(outbox, reasonCode)
}

// describe returns the message of an error, and a hint that tells the operator what to do.
func (h *hinter) describe(err error) (message, hint string) {
	outbox := h.outbox()

	return fault.Describe(outbox.CompleteHint(rules.Classify(pg.Explain(err))), outbox.Command("check"))
}

package forwarder

import (
	"log/slog"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
)

// reporting is how a forwarder tells what it is doing. Its parts outlive sessions, and are safe for
// concurrent use. Each stage receives those that it uses.
type reporting struct {
	board    *statusBoard
	state    *stateMachine
	counter  *counter
	failover *failoverSummary
	tasks    *taskErrors
	hints    *hinter
}

func newReporting(outbox definition.Outbox, log *slog.Logger) reporting {
	hints := &hinter{}
	hints.setOutbox(outbox)

	board := newStatusBoard()
	failover := &failoverSummary{board: board, hints: hints, log: log}

	return reporting{
		board: board,
		state: &stateMachine{
			board:    board,
			hints:    hints,
			failover: failover,
			log:      stateLog{log: log, hints: hints},
		},
		counter:  &counter{board: board},
		failover: failover,
		tasks:    &taskErrors{board: board, hints: hints, log: log},
		hints:    hints,
	}
}

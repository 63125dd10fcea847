package forwarder

import (
	"testing"
	"time"

	"github.com/jackc/pgerrcode"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/forwarder/reporting"
)

func TestLoginRejectedForAMinuteEndsTheForwarder(t *testing.T) {
	rejectPostgres := func(p *process) { p.postgresLoginErr = &pgconn.PgError{Code: pgerrcode.InvalidPassword} }

	tests := map[string]func(*process){
		"PostgreSQL, while streaming": func(p *process) {
			rejectPostgres(p)
			p.world.postgres.commit("e")
		},
		"PostgreSQL, after a restart": func(p *process) {
			rejectPostgres(p)
			p.world.postgres.restart()
		},
		"NATS": func(p *process) {
			p.natsLoginErr = fault.NewOperator(fault.CodeNATSAuthorization, "rejected", "", nil)
			p.world.postgres.restart()
		},
	}

	for name, reject := range tests {
		t.Run(name+", not fixed", func(t *testing.T) {
			runScenario(t, func(w *world, p *process) {
				reject(p)

				w.wait(rejectedLoginTimeout - time.Second)
				if p.exitErr != nil {
					w.t.Errorf("exited early: %v", p.exitErr)
				}

				w.wait(20 * time.Second)
				if code := fault.ExitCode(p.exitErr); code != fault.ExitFailed {
					w.t.Errorf("exit code %d, want %d", code, fault.ExitFailed)
				}
			})
		})

		t.Run(name+", fixed in time", func(t *testing.T) {
			runScenario(t, func(w *world, p *process) {
				reject(p)
				w.wait(rejectedLoginTimeout / 2)

				p.postgresLoginErr = nil
				p.natsLoginErr = nil
				w.wait(2 * rejectedLoginTimeout)

				if state := p.forwarder.Status().State; p.exitErr != nil || state != reporting.Streaming {
					w.t.Errorf("state %s and error %v, want it to resume", state, p.exitErr)
				}
			})
		})
	}
}

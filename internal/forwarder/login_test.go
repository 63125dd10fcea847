package forwarder

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/jackc/pgerrcode"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

func TestRejectedLoginEndsOnlyWithoutReload(t *testing.T) {
	rejectPostgres := func(p *process) { p.postgresLoginErr = &pgconn.PgError{Code: pgerrcode.InvalidPassword} }

	tests := map[string]struct {
		reject     func(*process)
		makeReload func(*Config)
	}{
		"PostgreSQL, while streaming": {
			reject: func(p *process) {
				rejectPostgres(p)
				p.world.postgres.commit("e")
			},
			makeReload: reloadPostgres,
		},
		"PostgreSQL, after a restart": {
			reject: func(p *process) {
				rejectPostgres(p)
				p.world.postgres.restart()
			},
			makeReload: reloadPostgres,
		},
		"NATS": {
			reject: func(p *process) {
				p.natsLoginErr = &sink.Error{Op: "connect", Kind: sink.ErrAuthorization, Err: errors.New("rejected")}
				p.world.postgres.restart()
			},
			makeReload: func(cfg *Config) { cfg.NATS = sink.ClientConfig{CredsFile: "user.creds"} },
		},
	}

	for name, test := range tests {
		t.Run(name+", fixed credentials", func(t *testing.T) {
			runScenario(t, func(w *world, p *process) {
				p.forwarder.cfg.Postgres.URL = "postgres://user:fixed@host/db"
				test.reject(p)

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

		t.Run(name+", reloaded credentials", func(t *testing.T) {
			runScenario(t, func(w *world, p *process) {
				test.makeReload(&p.forwarder.cfg)
				test.reject(p)
				w.wait(5 * rejectedLoginTimeout)

				p.postgresLoginErr = nil
				p.natsLoginErr = nil
				w.wait(time.Minute)

				if state := p.forwarder.Status().State; p.exitErr != nil || state != Streaming {
					w.t.Errorf("state %s and error %v, want it to resume", state, p.exitErr)
				}
			})
		})
	}
}

func reloadPostgres(cfg *Config) {
	cfg.Postgres.URL = "postgres://user:first@host/db"
	cfg.Postgres.Password = func(context.Context) (string, error) { return "", nil }
}

package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"strings"
	"sync"

	"github.com/outbox-cdc/outbox-cdc/internal/jsadmin"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// errOtherServer rejects a reloaded URL. The connections of one process must reach the same
// servers, or it would read the slot of one database and write receipts to another.
var errOtherServer = errors.New("it now names another server, database or JetStream domain")

// connectionSources records where the connection settings came from.
type connectionSources struct {
	configFile        string
	databaseURLInFile bool
	natsURLInFile     bool

	// natsFlags holds the settings without those of the nats context.
	natsFlags sink.ClientConfig
}

// enableReload makes each new connection read the configuration file and the nats context again.
func (t *target) enableReload(sources connectionSources, log *slog.Logger) {
	// A pipe, as in --config <(command), can be read only once.
	if info, err := os.Stat(sources.configFile); err != nil || !info.Mode().IsRegular() {
		sources.databaseURLInFile = false
		sources.natsURLInFile = false
	}

	if sources.databaseURLInFile {
		postgres := &reloadable[pg.Config]{name: "database-url", log: log, current: t.Postgres, read: sources.readPostgres}

		t.Postgres.ReloadURL = func() string { return postgres.get().URL }
	}

	// Credentials in a URL take precedence over those of a context.
	usesContextLogin := t.natsContext != "" && !strings.Contains(sources.natsFlags.URL, "@")

	if sources.natsURLInFile || usesContextLogin {
		contextName := t.natsContext
		read := func(current sink.ClientConfig) (sink.ClientConfig, error) {
			return sources.readNATS(current, contextName)
		}
		nats := &reloadable[sink.ClientConfig]{name: "nats-url or nats-context", log: log, current: t.NATS, read: read}

		t.NATS.Reload = func(_ context.Context, cfg *sink.ClientConfig) error {
			reloaded := nats.get()
			reloaded.Name = cfg.Name
			reloaded.DialFunc = cfg.DialFunc
			*cfg = reloaded

			return nil
		}
	}
}

func (s connectionSources) readPostgres(current pg.Config) (pg.Config, error) {
	url, err := s.readKey("database-url")
	if err != nil {
		return current, err
	}

	next := pg.Config{URL: url}
	if err := next.Validate(); err != nil {
		return current, err
	}
	if next.String() != current.String() {
		return current, errOtherServer
	}

	return next, nil
}

func (s connectionSources) readNATS(current sink.ClientConfig, contextName string) (sink.ClientConfig, error) {
	next := s.natsFlags

	if s.natsURLInFile {
		url, err := s.readKey("nats-url")
		if err != nil {
			return current, err
		}

		next.URL = url
	}

	if err := jsadmin.ApplyContext(&next, contextName); err != nil {
		return current, err
	}
	next.URL = cmp.Or(next.URL, defaultNATSURL)

	if err := next.Validate(); err != nil {
		return current, err
	}
	if next.String() != current.String() || next.Domain != current.Domain {
		return current, errOtherServer
	}

	return next, nil
}

func (s connectionSources) readKey(name string) (string, error) {
	keys, err := parseConfigFile(s.configFile)
	if err != nil {
		return "", err
	}

	node, ok := keys[name]
	if !ok {
		return "", fmt.Errorf("%s no longer has the key %s", s.configFile, name)
	}

	return node.Value, nil
}

// reloadable is a setting that keeps its last valid value, because a file may be missing or
// incomplete while it is being replaced. It is safe for concurrent use.
type reloadable[T any] struct {
	name string
	read func(current T) (T, error)
	log  *slog.Logger

	mu      sync.Mutex
	current T

	// lastProblem keeps a lasting problem from being logged for each connection.
	lastProblem string
}

func (r *reloadable[T]) get() T {
	r.mu.Lock()
	defer r.mu.Unlock()

	next, err := r.read(r.current)
	if err == nil {
		r.current = next
		r.lastProblem = ""
	} else if problem := err.Error(); problem != r.lastProblem {
		r.lastProblem = problem
		r.log.Warn("a setting was not reloaded",
			"setting", r.name,
			"reason", problem,
			"effect", "its last valid value stays in use",
			"hint", "correct the file, or restart the process to connect elsewhere")
	}

	return r.current
}

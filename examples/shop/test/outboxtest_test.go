package test

import (
	"database/sql"
	"encoding/json"
	"fmt"
	"runtime"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
	"github.com/outbox-cdc/outbox-cdc/outbox"
	"github.com/outbox-cdc/outbox-cdc/outbox/outboxtest"
)

// fatalRecorder records a fatal failure instead of reporting it.
type fatalRecorder struct {
	testing.TB
	message string
}

func (r *fatalRecorder) Fatalf(format string, args ...any) {
	r.message = fmt.Sprintf(format, args...)
	runtime.Goexit()
}

func TestRequireAppendedNeedsExactlyOneMatch(t *testing.T) {
	t.Parallel()

	url := newDatabase(t, defaultTable)
	conn := testenv.Connect(t, url)

	paid := placed(2)
	paid.Payload = map[string]int{"cents": 450, "tip": 50}
	paid.OccurredAt = time.Date(2026, 3, 1, 12, 0, 0, 0, time.FixedZone("", 3600))
	ids, err := withPgx(t, url)(defaultTable, placed(1), paid)
	must(t, err)

	got := outboxtest.RequireAppended(t, conn, paid)
	if payload, _ := got.Payload.(json.RawMessage); got.ID != ids[1] || string(payload) != `{"tip": 50, "cents": 450}` {
		t.Errorf("got event %s with payload %s, want %s", got.ID, payload, ids[1])
	}

	db, err := sql.Open("pgx", url)
	must(t, err)
	defer db.Close()

	if got := outboxtest.RequireAppendedSQL(t, db, outbox.Event{AggregateVersion: 1}); got.ID != ids[0] {
		t.Errorf("got event %s, want %s", got.ID, ids[0])
	}

	failures := []struct {
		want    outbox.Event
		message string
	}{
		{outbox.Event{Type: "placed"}, "2 events"},
		{outbox.Event{Type: "shipped"}, "0 events"},
		{outbox.Event{Payload: []byte(`{"cents": 450}`)}, "0 events"},
	}
	for _, tt := range failures {
		recorder := &fatalRecorder{TB: t}

		var running sync.WaitGroup
		running.Go(func() { outboxtest.RequireAppended(recorder, conn, tt.want) })
		running.Wait()

		if !strings.HasPrefix(recorder.message, tt.message) || !strings.Contains(recorder.message, ids[0]) {
			t.Errorf("got failure %q, want %q and the events in the table", recorder.message, tt.message)
		}
	}
}

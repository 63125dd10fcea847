package replication_test

import (
	"errors"
	"testing"
	"time"

	"github.com/jackc/pglogrepl"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
	"github.com/outbox-cdc/outbox-cdc/replication"
)

// start streams a new slot, with a table and publication of the same name.
func start(tb testing.TB, url, slot string) (*replication.Stream, error) {
	tb.Helper()
	ctx := testenv.Context(tb, testenv.Deadline)
	conn, err := replication.Connect(ctx, url, replication.ApplicationName(slot, "host-1"))
	if err != nil {
		tb.Fatal(err)
	}
	stream, err := conn.Start(ctx, replication.StartOptions{Slot: slot, Publication: slot, SenderTimeout: time.Minute})
	if err != nil {
		// The connection must still answer.
		if _, err := conn.SlotState(ctx, slot); err != nil {
			tb.Error(err)
		}
		conn.Close()
		return nil, err
	}
	tb.Cleanup(stream.Close)
	return stream, nil
}

func newSlot(tb testing.TB) (url, slot string) {
	tb.Helper()
	url, slot = testenv.Postgres(tb).NewDatabase(tb), testenv.UniqueName("slot")
	testenv.Exec(tb, url, "CREATE TABLE "+slot+" (body text)", "ALTER TABLE "+slot+" ALTER COLUMN body SET STORAGE EXTERNAL",
		"CREATE PUBLICATION "+slot+" FOR TABLE "+slot, "SELECT pg_create_logical_replication_slot('"+slot+"', 'pgoutput')")
	return url, slot
}

func TestTheServerHearsThePositionWhileWeReceive(t *testing.T) {
	url, slot := newSlot(t)
	stream, err := start(t, url, slot)
	if err != nil {
		t.Fatal(err)
	}
	testenv.Exec(t, url, "INSERT INTO "+slot+" VALUES ('x')")
	done := make(chan error)
	var sentLSN pglogrepl.LSN
	go func() {
		for {
			frame, err := stream.Receive(time.Now().Add(testenv.Deadline))
			if err != nil || frame.Kind == replication.FrameKeepalive && frame.SentLSN > stream.Server().WALEndLSN {
				sentLSN = frame.SentLSN
				done <- err
				return
			}
		}
	}()
	for waiting := true; waiting; {
		select {
		case err := <-done:
			if err != nil {
				t.Fatal(err)
			}
			waiting = false
		default:
			if err := stream.SendStatus(stream.Server().ConfirmedLSN, true); err != nil {
				t.Fatal(err)
			}
		}
	}
	if err := errors.Join(stream.SendStatus(sentLSN, false), stream.Finish(testenv.Deadline)); err != nil {
		t.Fatal(err)
	}
	got := testenv.Query(t, url, "SELECT confirmed_flush_lsn FROM pg_replication_slots WHERE slot_name = $1", slot)[0]
	if got != sentLSN.String() {
		t.Errorf("confirmed %s, want %s", got, sentLSN)
	}
}

func TestASlotInUseNamesTheHostOfItsHolder(t *testing.T) {
	url, slot := newSlot(t)
	holder, err := start(t, url, slot)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := start(t, url, slot); replication.SQLState(err) != "55006" {
		t.Errorf("a second reader: %v", err)
	}
	ctx := testenv.Context(t, testenv.Deadline)
	conn, err := replication.Connect(ctx, url, "test")
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	state, err := conn.SlotState(ctx, slot)
	if err != nil || !state.Active || state.HolderHost != "host-1" || state.ActivePID != holder.Server().WalsenderPID {
		t.Errorf("%+v, %v", state, err)
	}
	if state, err := conn.SlotState(ctx, "nosuch"); err != nil || state != (replication.SlotState{}) {
		t.Errorf("a missing slot: %+v, %v", state, err)
	}
}

// Over a slow link a large row takes longer than the silence after which a server is left.
func TestALargeRowThatIsArrivingIsNoSilence(t *testing.T) {
	url, slot := newSlot(t)
	testenv.Exec(t, url, "INSERT INTO "+slot+" VALUES (repeat('x', 32 << 20))")
	link := testenv.NewProxy(t, testenv.AddressOf(t, url))
	stream, err := start(t, link.URL(url), slot)
	if err != nil {
		t.Fatal(err)
	}
	await := func(wanted func(replication.Frame) bool) {
		testenv.Eventually(t, testenv.Deadline, func() error {
			frame, err := stream.Receive(time.Now().Add(time.Millisecond))
			if err == nil && !wanted(frame) {
				return errors.New("another frame")
			}
			return err
		})
	}
	await(func(f replication.Frame) bool { return f.Kind == replication.FramePartial })
	link.Hold(testenv.ToClient)
	await(func(f replication.Frame) bool { return f.Kind == replication.FrameNone })
	link.Resume()
	await(func(f replication.Frame) bool { return len(f.Data) > 32<<20 })
}

package replication_test

import (
	"errors"
	"fmt"
	"os"
	"testing"
	"time"

	"github.com/jackc/pgerrcode"

	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
	"github.com/outbox-cdc/outbox-cdc/replication"
)

func TestMain(m *testing.M) { os.Exit(testenv.Main(m)) }

// newSlot creates a database with a slot, and a table and a publication named "events".
func newSlot(t *testing.T) (url, slot string) {
	t.Helper()

	url = testenv.Postgres(t).NewDatabase(t)
	slot = testenv.UniqueName("slot")

	testenv.Exec(t, url,
		"CREATE TABLE events (body text)",
		"ALTER TABLE events ALTER COLUMN body SET STORAGE EXTERNAL",
		"CREATE PUBLICATION events FOR TABLE events",
		fmt.Sprintf("SELECT pg_create_logical_replication_slot('%s', 'pgoutput')", slot),
	)

	return url, slot
}

func connect(t *testing.T, url, applicationName string) *replication.Conn {
	t.Helper()

	conn, err := replication.Connect(t.Context(), replication.Config{URL: url}, applicationName)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(conn.Close)

	return conn
}

func startOptions(slot string) replication.StartOptions {
	return replication.StartOptions{Slot: slot, Publication: "events", SenderTimeout: time.Minute}
}

// start streams the slot as the host "host-1".
func start(t *testing.T, url, slot string) *replication.Stream {
	t.Helper()

	conn := connect(t, url, replication.ApplicationName(slot, "host-1"))

	stream, err := conn.Start(testenv.Context(t, testenv.Timeout), startOptions(slot))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(stream.Close)

	return stream
}

// receiveProgress returns the first keepalive that reports WAL written after the stream started.
func receiveProgress(stream *replication.Stream) (replication.Frame, error) {
	for {
		frame, err := stream.Receive(time.Now().Add(testenv.Timeout))
		if err != nil {
			return frame, err
		}

		if frame.Kind == replication.FrameKeepalive && frame.SentLSN > stream.Server().WALEndLSN {
			return frame, nil
		}
	}
}

func TestStatusCanBeSentWhileReceiving(t *testing.T) {
	url, slot := newSlot(t)
	stream := start(t, url, slot)
	testenv.Exec(t, url, "INSERT INTO events VALUES ('x')")

	received := make(chan replication.Frame, 1)
	go func() {
		frame, err := receiveProgress(stream)
		if err != nil {
			t.Error(err)
		}

		received <- frame
	}()

	for len(received) == 0 {
		if err := stream.SendStatus(replication.Status{ReplyRequested: true}); err != nil {
			t.Error(err)
			break
		}
	}

	keepalive := <-received
	if err := stream.SendStatus(replication.Status{ConfirmedLSN: keepalive.SentLSN}); err != nil {
		t.Fatal(err)
	}
	if err := stream.Finish(testenv.Timeout); err != nil {
		t.Fatal(err)
	}

	const confirmedSQL = "SELECT confirmed_flush_lsn FROM pg_replication_slots WHERE slot_name = $1"
	if got := testenv.Query(t, url, confirmedSQL, slot)[0]; got != keepalive.SentLSN.String() {
		t.Errorf("confirmed %s, want %s", got, keepalive.SentLSN)
	}
}

func TestSlotInUseNamesItsHolder(t *testing.T) {
	url, slot := newSlot(t)
	holder := start(t, url, slot)

	ctx := testenv.Context(t, testenv.Timeout)
	conn := connect(t, url, "test")

	if _, err := conn.Start(ctx, startOptions(slot)); pg.SQLState(err) != pgerrcode.ObjectInUse {
		t.Fatalf("second reader: got %v, want object_in_use", err)
	}

	// The connection must remain usable after the rejection.
	got, err := conn.SlotState(ctx, slot)
	want := replication.SlotState{
		Exists:       true,
		Active:       true,
		ActivePID:    holder.Server().WalsenderPID,
		Holder:       "host-1",
		ConfirmedLSN: holder.Server().ConfirmedLSN,
	}
	if err != nil || got != want {
		t.Errorf("got %+v, %v; want %+v", got, err, want)
	}
}

func TestMissingSlotIsNotAnError(t *testing.T) {
	conn := connect(t, testenv.Postgres(t).NewDatabase(t), "test")

	state, err := conn.SlotState(t.Context(), "doesn't exist")
	if err != nil || state != (replication.SlotState{}) {
		t.Errorf("got %+v, %v; want the zero state", state, err)
	}
}

func TestTemporarySlotIsDroppedOnClose(t *testing.T) {
	url := testenv.Postgres(t).NewDatabase(t)
	conn := connect(t, url, "test")

	slot, err := conn.CreateTemporarySlot(testenv.Context(t, testenv.Timeout))
	if err != nil {
		t.Fatal(err)
	}

	const slotSQL = "SELECT slot_name FROM pg_replication_slots WHERE slot_name = $1 AND plugin = 'pgoutput'"
	if len(testenv.Query(t, url, slotSQL, slot)) == 0 {
		t.Fatalf("slot %s was not created", slot)
	}

	conn.Close()
	testenv.Eventually(t, testenv.Timeout, func() error {
		if len(testenv.Query(t, url, slotSQL, slot)) > 0 {
			return errors.New("the slot still exists")
		}

		return nil
	})
}

// On a slow network, a large row can take longer than the timeout for an unresponsive server.
func TestPartlyReceivedRowCountsAsActivity(t *testing.T) {
	url, slot := newSlot(t)
	testenv.Exec(t, url, "INSERT INTO events VALUES (repeat('x', 32 << 20))")

	proxy := testenv.NewProxy(t, testenv.AddressOf(t, url))
	stream := start(t, proxy.URL(url), slot)

	waitForFrame := func(matches func(replication.Frame) bool) {
		testenv.Eventually(t, testenv.Timeout, func() error {
			frame, err := stream.Receive(time.Now().Add(time.Millisecond))
			if err == nil && !matches(frame) {
				return fmt.Errorf("got a frame of kind %d", frame.Kind)
			}

			return err
		})
	}

	waitForFrame(func(f replication.Frame) bool { return f.Kind == replication.FramePartial })

	proxy.Hold(testenv.ToClient)
	waitForFrame(func(f replication.Frame) bool { return f.Kind == replication.FrameNone })

	proxy.Resume()
	waitForFrame(func(f replication.Frame) bool { return len(f.Data) > 32<<20 })
}

func TestSetFailoverRequiresPostgreSQL17(t *testing.T) {
	url, slot := newSlot(t)

	err := connect(t, url, "test").SetFailover(testenv.Context(t, testenv.Timeout), slot)

	major := testenv.Postgres(t).Major()
	if wantErr := major < 17; (err != nil) != wantErr {
		t.Errorf("PostgreSQL %d: got %v, want an error only before version 17", major, err)
	}
}

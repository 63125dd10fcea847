package commands

import (
	"maps"
	"slices"
	"strings"
	"testing"

	"github.com/nats-io/nats.go"

	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestVerifyFindsMissingDuplicateAndReorderedEvents(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.StartStreaming()
	o.Insert("a", 5)
	o.DeliverAll()
	rows := o.Rows()
	messages := o.Stored()

	report := e2e.DocumentOf[e2e.Verification](o, e2e.ExitOK, "verify")
	allFound := report.Checked == 5 && report.InStream == 5
	if !report.OK || !allFound {
		t.Fatalf("verify: %+v, want all 5 events in the stream", report)
	}

	// A deleted message is reported as missing, and can be repaired.
	if err := o.OpenStream().DeleteMsg(t.Context(), messages[1].Sequence); err != nil {
		t.Fatal(err)
	}

	report = e2e.DocumentOf[e2e.Verification](o, e2e.ExitOperator, "verify")
	secondMissing := report.InStream == 4 && len(report.Missing) == 1 && report.Missing[0].EventID == rows[1]
	if report.OK || !secondMissing {
		t.Errorf("verify: %+v, want event %s missing", report, rows[1])
	}
	if len(report.Duplicates)+len(report.Inversions) != 0 {
		t.Errorf("verify: %+v, want no duplicates or inversions", report)
	}

	o.Succeed("replay", "--event-id", rows[1])
	o.DeliverAll()
	if got := o.Republished("replay"); !slices.Equal(got, rows[1:2]) {
		t.Errorf("republished %v, want %s", got, rows[1])
	}
	e2e.DocumentOf[e2e.Verification](o, e2e.ExitOK, "verify")

	// Without its JetStream headers, a copy of the fourth message bypasses deduplication.
	duplicate := &nats.Msg{Subject: messages[3].Subject, Data: messages[3].Data, Header: messages[3].Header}
	maps.DeleteFunc(duplicate.Header, func(name string, _ []string) bool { return strings.HasPrefix(name, "Nats-") })
	if _, err := testenv.JetStream(t, o.NATSURL).PublishMsg(t.Context(), duplicate); err != nil {
		t.Fatal(err)
	}

	report = e2e.DocumentOf[e2e.Verification](o, e2e.ExitOperator, "verify")
	if len(report.Missing) != 0 {
		t.Errorf("missing: %+v, want none", report.Missing)
	}
	if len(report.Duplicates) != 1 || !slices.Equal(report.Duplicates[0].Sequences, []uint64{4, 7}) {
		t.Errorf("duplicates: %+v, want sequences 4 and 7", report.Duplicates)
	}
	if len(report.Inversions) != 1 || !slices.Equal(report.Inversions[0].Sequences, []uint64{6, 7}) {
		t.Errorf("inversions: %+v, want sequences 6 and 7", report.Inversions)
	}
}

// Logical replication sends char(n) values with their trailing spaces.
func TestVerifyIgnoresThePaddingOfIDs(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	const createTable = `
		CREATE DOMAIN kind AS char(9);
		CREATE TABLE outbox (
			id             bigserial,
			event_id       char(40) PRIMARY KEY,
			aggregate_type kind,
			event_type     text,
			payload        jsonb,
			reason         text
		)`
	const insertEvents = `
		INSERT INTO outbox (event_id, aggregate_type, event_type)
		SELECT gen_random_uuid()::text, 'order', 'placed'
		FROM generate_series(1, 3)`

	o := e2e.NewOutbox(t, testenv.SharedNATS(t), e2e.WithTable(createTable))
	o.StartStreaming()
	o.Exec(insertEvents)
	o.DeliverAll()

	if report := e2e.DocumentOf[e2e.Verification](o, e2e.ExitOK, "verify"); report.InStream != 3 || report.Unknown != 0 {
		t.Errorf("verify: %+v, want 3 events in the stream and none unknown", report)
	}

	id := o.Rows()[0]
	if m := o.Stored()[0]; m.Subject != o.Stream+".order.placed" || m.Header.Get("Outbox-Event-Id") != id {
		t.Errorf("values are padded: %s %v", m.Subject, m.Header)
	}
	o.Run("replay", "--event-id", id).WaitExit(0, testenv.Timeout)
}

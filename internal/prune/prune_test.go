package prune

import (
	"os"
	"slices"
	"testing"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/test/outboxtest"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestMain(m *testing.M) { os.Exit(testenv.Main(m)) }

func TestPruneTellsAHoleFromRetention(t *testing.T) {
	t.Parallel()

	f := outboxtest.New(t, outboxtest.Options{})
	f.Insert(10)
	f.Exec("UPDATE outbox SET occurred_at = now() - interval '1 day'")

	// Retention has removed the first three messages of the receipt, and the sixth is a hole.
	stored := slices.Delete(f.Deliver(), 5, 6)[3:]

	expectPrune := func(want Result) {
		t.Helper()

		got, err := Run(f.Context(), f.Connect(), stored, f.Outbox, Options{Retention: time.Hour})
		if err != nil || got != want {
			t.Errorf("got %+v, %v, want %+v", got, err, want)
		}
	}

	expectPrune(Result{Kept: 10, recent: 9})

	f.Exec("UPDATE outbox_receipt SET stored_at = now() - interval '6 minutes'")
	expectPrune(Result{Deleted: 9, Kept: 1})
	f.ExpectRows("SELECT id FROM outbox", "6")
}

func TestReceiptsFollowTheRetentionWithinBounds(t *testing.T) {
	t.Parallel()

	const ageReceiptsSQL = `
		UPDATE outbox_receipt
		SET stored_at = now() - make_interval(mins => ('{90,80,40,30,7,6,4,3}'::int[])[number])
		WHERE number > 0`

	f := outboxtest.New(t, outboxtest.Options{})
	for range 8 {
		f.Insert(1)
	}
	stored := f.Deliver()
	f.Exec(ageReceiptsSQL, "DELETE FROM outbox")

	// One receipt beyond the limit remains, for a rollback to fall back to.
	for _, step := range []struct {
		retention  time.Duration
		wantOldest string
	}{
		{retention: 24 * time.Hour, wantOldest: "2"},
		{retention: 20 * time.Minute, wantOldest: "4"},
		{retention: time.Second, wantOldest: "6"},
	} {
		if _, err := Run(f.Context(), f.Connect(), stored, f.Outbox, Options{Retention: step.retention}); err != nil {
			t.Fatal(err)
		}

		f.ExpectRows("SELECT min(number) FROM outbox_receipt WHERE number > 0", step.wantOldest)
	}
}

func TestPruneRequiresThePublication(t *testing.T) {
	t.Parallel()

	f := outboxtest.New(t, outboxtest.Options{})
	f.Exec("DROP PUBLICATION " + f.Outbox.Publication)

	_, err := Run(f.Context(), f.Conn, outboxtest.Stream{}, f.Outbox, Options{Retention: time.Hour})
	if err == nil || fault.Classify(err).Code != fault.CodePublicationMissing {
		t.Errorf("got %v, want code %s", err, fault.CodePublicationMissing)
	}
}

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

	expectPrune(Result{Kept: 10})

	f.Exec("UPDATE outbox_receipt SET stored_at = now() - interval '6 minutes'")
	expectPrune(Result{Deleted: 9, Kept: 1})
	f.ExpectRows("SELECT id FROM outbox", "6")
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

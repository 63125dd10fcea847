package pg_test

import (
	"errors"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestPinnedPoolUsesNoOtherServer(t *testing.T) {
	t.Parallel()

	otherURL := testenv.Postgres(t).URL("postgres")
	pinnedURL := testenv.CopyPostgres(t, nil).URL("postgres")
	link := testenv.NewProxy(t, testenv.AddressOf(t, pinnedURL))

	want, err := pg.StartTime(t.Context(), open(t, pg.Config{URL: pinnedURL}).PgConn())
	if err != nil {
		t.Fatal(err)
	}

	pool := openPool(t, pg.Config{URL: withHosts(t, otherURL, link.Address(), testenv.AddressOf(t, otherURL))})

	expectPinned := func(conn *pg.Conn) error {
		startedAt, err := pg.StartTime(t.Context(), conn.PgConn())
		if !startedAt.Equal(want) {
			t.Errorf("the server has started at %s, want %s", startedAt, want)
		}

		return err
	}

	pool.Pin(want)

	if err := errors.Join(pool.Shared(t.Context(), expectPinned), pool.Dedicated(t.Context(), expectPinned)); err != nil {
		t.Error(err)
	}

	link.Cut()
	pool.Reset()

	for _, err := range []error{pool.Shared(t.Context(), expectPinned), pool.Dedicated(t.Context(), expectPinned)} {
		if !errors.Is(err, pg.ErrOtherServer) {
			t.Errorf("without the pinned server: %v, want ErrOtherServer", err)
		}
	}

	pool.Unpin()

	if err := pool.Dedicated(t.Context(), func(*pg.Conn) error { return nil }); err != nil {
		t.Errorf("after Unpin: %v", err)
	}
}

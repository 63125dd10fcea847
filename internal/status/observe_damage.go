package status

import (
	"cmp"
	"context"
	"fmt"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/store/outboxtable"
)

// damageTimeout allows for a stream with millions of holes.
const damageTimeout = 30 * time.Second

// damageSearch is the cached result of examining the holes of the stream.
type damageSearch struct {
	damage    ledger.Damage
	err       error
	expiresAt time.Time
}

func (o *Observer) maxEventIDs() int {
	return cmp.Or(o.MaxEventIDs, ledger.FewIDs)
}

// examineStream sets s.StreamDamage, provided that the continuity has been checked. An intact stream without holes
// costs no request. A costly result is reused, as a count of the backlog is.
func (o *Observer) examineStream(ctx context.Context, s *Snapshot) {
	if s.NATSErr != nil || !s.Continuity.Stream.Exists {
		return
	}

	if time.Now().After(o.damage.expiresAt) {
		o.damage = o.searchDamage(ctx, s.Continuity)
	}

	if o.damage.err != nil {
		s.LedgerErr = fmt.Errorf("examine the holes of stream %q: %w", o.Outbox.Stream, o.damage.err)

		return
	}

	s.StreamDamage = append(ledger.Damage{}, o.damage.damage...)
}

func (o *Observer) searchDamage(ctx context.Context, c ledger.Continuity) damageSearch {
	ctx, cancel := context.WithTimeout(ctx, damageTimeout)
	defer cancel()

	startedAt := time.Now()
	damage, err := ledger.New(o.DB, o.Outbox).StreamDamage(ctx, o.client.Reader(o.Outbox.Stream), c, o.findRows, o.maxEventIDs())

	return damageSearch{damage: damage, err: err, expiresAt: time.Now().Add(countReuseFactor * time.Since(startedAt))}
}

func (o *Observer) findRows(ctx context.Context, eventIDs []string) (hasRow map[string]bool, err error) {
	err = o.query(ctx, func(ctx context.Context, conn *pg.Conn) (err error) {
		hasRow, err = outboxtable.Finder(conn, o.Outbox)(ctx, eventIDs)

		return err
	})

	return hasRow, err
}

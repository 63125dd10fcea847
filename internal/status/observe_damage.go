package status

import (
	"cmp"
	"context"
	"fmt"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/reconcile"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/store/outboxtable"
)

// damageTimeout allows for a stream from which millions of messages have been deleted.
const damageTimeout = 30 * time.Second

// damageSearch is the cached result of looking for damage: events that were published, but whose messages
// the stream has lost. If an operator deletes message 7 of 10, for example, the sequence has a hole. The
// search looks up which event that was, and whether its row still exists so that it can be republished.
type damageSearch struct {
	damage    ledger.Damage
	err       error
	expiresAt time.Time
}

func (o *Observer) maxEventIDs() int {
	return cmp.Or(o.MaxEventIDs, ledger.FewIDs)
}

// fillStreamDamage sets s.StreamDamage, or s.LedgerErr if the search fails. It does nothing unless fillFromNATS has
// set s.Continuity. An intact stream without holes costs no request. The longer a search takes, the longer
// its result is reused.
func (o *Observer) fillStreamDamage(ctx context.Context, s *Snapshot) {
	if s.NATSErr != nil || !s.Continuity.Stream.Exists {
		return
	}

	if time.Now().After(o.damage.expiresAt) {
		o.damage = o.searchDamage(ctx, s.Continuity)
	}

	if o.damage.err != nil {
		s.LedgerErr = fmt.Errorf("examine the deleted messages of stream %q: %w", o.Outbox.Stream, o.damage.err)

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

// findRows reports which of the events still have a row in the outbox table.
func (o *Observer) findRows(ctx context.Context, eventIDs []string) (hasRow map[string]bool, err error) {
	err = o.query(ctx, func(ctx context.Context, conn *pg.Conn) (err error) {
		hasRow, err = outboxtable.Finder(conn, o.Outbox)(ctx, eventIDs)

		return err
	})

	return hasRow, err
}

// fillBlocker sets s.Blocker. A new slot also waits for the commits that wait for a missing standby server, but
// those are not to blame.
func (o *Observer) fillBlocker(ctx context.Context, s *Snapshot) {
	isSlotUnreadable := s.Activity.Leader() == nil && s.storedReport().Code.NeedsNewSlot()
	needsSlot := isSlotUnreadable || s.Activity.Slot.Health().NeedsReplacement()
	isRepairDue := needsSlot || len(s.damage().OfKind(ledger.Missing)) > 0

	if !isRepairDue || s.PostgresErr != nil || s.IsStandbyMissing {
		return
	}

	// Without a connection, the blocker remains unknown.
	_ = o.query(ctx, func(ctx context.Context, conn *pg.Conn) error {
		s.Blocker = reconcile.FindBlocker(ctx, conn, o.Outbox)

		return nil
	})
}

// fillIdentity sets s.IsIdentityRefused. A forwarder that refuses the database before it holds a slot leaves no report.
func (o *Observer) fillIdentity(ctx context.Context, s *Snapshot) {
	if s.NATSErr != nil || !s.Continuity.Stream.Exists {
		return
	}

	err := o.query(ctx, func(ctx context.Context, conn *pg.Conn) error {
		identity := reconcile.IdentityOptions{RefuseNewCluster: true}

		return reconcile.CheckIdentity(ctx, conn, o.client.Reader(o.Outbox.Stream), o.Outbox, identity)
	})

	s.IsIdentityRefused = fault.Is(err, fault.CodeOlderCopy) || fault.Is(err, fault.CodeOtherSystem)
}

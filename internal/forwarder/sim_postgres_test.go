package forwarder

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/jackc/pglogrepl"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgtype"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/test/decodetest"
	"github.com/outbox-cdc/outbox-cdc/replication"
)

var errCut = errors.New("connection cut")

// simPostgres is a primary with one slot, and dead letters.
type simPostgres struct {
	w         *world
	timeline  uint32
	history   string
	wal       []simTx
	endLSN    pglogrepl.LSN
	forkLSN   pglogrepl.LSN // where the present timeline began
	confirmed pglogrepl.LSN
	durable   pglogrepl.LSN // what a restarted server knows of confirmed
	holder    *simSlot
	letters   map[decode.Position]pglogrepl.LSN // and the end of their commits
	sessions  uint32

	receiptHistory []simReceipts
}

type simTx struct {
	commitLSN, endLSN pglogrepl.LSN
	at                time.Time
	events            []simEvent
}

type simEvent struct {
	id string
	at decode.Position
}

func (pg *simPostgres) commit(ids ...string) {
	commitLSN := pg.endLSN + pglogrepl.LSN(8*(1+pg.w.rng.IntN(20)))
	pg.endLSN = commitLSN + 48
	tx := simTx{commitLSN: commitLSN, endLSN: pg.endLSN, at: time.Now()}
	for i, id := range ids {
		tx.events = append(tx.events, simEvent{id, decode.Position{Timeline: pg.timeline, CommitLSN: commitLSN, Ordinal: uint64(i)}})
	}
	pg.wal = append(pg.wal, tx)
}

// unsettled returns the first event between two positions that has neither a receipt nor a dead letter.
func (pg *simPostgres) unsettled(from, to pglogrepl.LSN) (simEvent, bool) {
	if from >= to || pg.w.withoutReceipts {
		return simEvent{}, false
	}
	receipted := pg.receipted()
	for _, tx := range pg.wal {
		for _, e := range tx.events {
			storedLSN, dead := pg.letters[e.at]
			if tx.commitLSN >= from && tx.commitLSN < to && !receipted[e.id] && !pg.w.inGap[e.id] && (!dead || storedLSN > to) {
				return e, true
			}
		}
	}
	return simEvent{}, false
}

// promote makes a standby the primary. It lacks the last transactions.
func (pg *simPostgres) promote() {
	if pg.holder != nil {
		pg.holder.cut = true
		pg.holder = nil
	}
	keep := len(pg.wal)
	for keep > 0 && pg.wal[keep-1].endLSN > max(pg.confirmed, pg.forkLSN) && pg.w.rng.IntN(3) > 0 {
		keep--
		for _, e := range pg.wal[keep].events {
			pg.w.lost[e.id] = true
		}
	}
	pg.wal = pg.wal[:keep]
	pg.endLSN = max(pg.confirmed, pg.forkLSN)
	if keep > 0 {
		pg.endLSN = max(pg.endLSN, pg.wal[keep-1].endLSN)
	}
	for at, storedLSN := range pg.letters {
		if storedLSN > pg.endLSN {
			delete(pg.letters, at)
		}
	}
	pg.receiptHistory = slices.DeleteFunc(pg.receiptHistory, func(r simReceipts) bool { return r.endLSN > pg.endLSN })
	pg.recordGap()
	pg.history += fmt.Sprintf("%d\t%s\tno recovery target specified\n", pg.timeline, pg.endLSN)
	pg.timeline++
	pg.forkLSN = pg.endLSN
}

// restart forgets what was confirmed lately, as PostgreSQL 14 to 16 do.
func (pg *simPostgres) restart() {
	if pg.holder != nil {
		pg.holder.cut = true
		pg.holder = nil
	}
	pg.confirmed = pg.durable
}

// simSlot is a replication connection, and the slot while it streams.
type simSlot struct {
	p        *process
	cut      bool
	server   replication.Server
	sent     int // transactions
	frames   [][]byte
	kept     pglogrepl.LSN // the last keepalive
	heardAt  time.Time
	busyTill time.Time // it sends nothing, as when it decodes something large
	relation bool
}

func (s *simSlot) pg() *simPostgres { return s.p.w.pg }

func (s *simSlot) SlotState(context.Context, string) (state replication.SlotState, err error) {
	err = s.p.do(func() error {
		state = replication.SlotState{Exists: true, Active: s.pg().holder != nil, ConfirmedLSN: s.pg().confirmed}
		return s.broken()
	})
	return state, err
}

func (s *simSlot) broken() error {
	if s.cut || s.p.postgresAway {
		return errCut
	}
	return nil
}

func (s *simSlot) Start(context.Context, replication.StartOptions) (slotStream, error) {
	return s, s.p.do(func() error {
		pg := s.pg()
		if err := s.broken(); err != nil {
			return err
		}
		if pg.holder != nil {
			return &pgconn.PgError{Code: stateObjectInUse}
		}
		pg.sessions++
		pg.holder, s.heardAt = s, time.Now()
		s.server = replication.Server{SystemID: "7", Timeline: pg.timeline, History: []byte(pg.history), WALEndLSN: pg.endLSN,
			ConfirmedLSN: pg.confirmed, WalsenderPID: pg.sessions}
		for s.sent < len(pg.wal) && pg.wal[s.sent].commitLSN < pg.confirmed {
			s.sent++
		}
		return nil
	})
}

func (s *simSlot) Server() replication.Server { return s.server }
func (s *simSlot) Finish(time.Duration) error { return nil }

func (s *simSlot) Close() {
	_ = s.p.do(func() error {
		s.cut = true
		if s.pg().holder == s {
			s.pg().holder = nil
		}
		return nil
	})
}

func (s *simSlot) Receive(deadline time.Time) (frame replication.Frame, err error) {
	for frame.Kind == replication.FrameNone && err == nil && time.Now().Before(deadline) {
		err = s.p.do(func() error {
			frame = s.next()
			return s.broken()
		})
		if frame.Kind == replication.FrameNone {
			simulate(20 * time.Millisecond)
		}
	}
	return frame, err
}

func (s *simSlot) next() replication.Frame {
	pg := s.pg()
	if pg.w.faulty && pg.w.rng.IntN(100) == 0 {
		s.busyTill = time.Now().Add(time.Duration(pg.w.rng.IntN(4000)) * time.Millisecond)
	}
	if time.Now().Before(s.busyTill) {
		return replication.Frame{}
	}
	if len(s.frames) == 0 && s.sent < len(pg.wal) {
		s.write(pg.wal[s.sent])
		s.sent++
	}
	switch {
	case len(s.frames) > 0:
		data := s.frames[0]
		s.frames = s.frames[1:]
		return replication.Frame{Kind: replication.FrameData, Data: data}
	case s.kept < pg.endLSN:
		s.kept = pg.endLSN
		return replication.Frame{Kind: replication.FrameKeepalive, SentLSN: pg.endLSN, ReplyRequested: pg.w.rng.IntN(5) == 0}
	default:
		return replication.Frame{}
	}
}

var simColumns = []decode.Column{
	{Name: "event_id", TypeOID: pgtype.TextOID},
	{Name: "aggregate_type", TypeOID: pgtype.TextOID},
	{Name: "event_type", TypeOID: pgtype.TextOID},
	{Name: "payload", TypeOID: pgtype.JSONBOID},
}

func simRow(id string) [][]byte {
	return [][]byte{[]byte(id), []byte("order"), []byte("placed"), []byte("{}")}
}

func (s *simSlot) write(tx simTx) {
	s.frames = append(s.frames, decodetest.Begin(tx.commitLSN, tx.at, 1))
	if !s.relation {
		s.relation = true
		s.frames = append(s.frames, decodetest.Relation(decode.Relation{OID: 1, Schema: "public", Name: "outbox", Columns: simColumns}))
	}
	for _, e := range tx.events {
		s.frames = append(s.frames, decodetest.Insert(1, simRow(e.id)...))
	}
	s.frames = append(s.frames, decodetest.Commit(tx.commitLSN, tx.endLSN, tx.at))
}

// SendStatus confirms a position. Everything before it must have a receipt or a dead letter.
func (s *simSlot) SendStatus(lsn pglogrepl.LSN, replyRequested bool) error {
	return s.p.do(func() error {
		pg := s.pg()
		if pg.holder != s || s.broken() != nil {
			return errCut
		}
		s.heardAt = time.Now()
		if replyRequested {
			s.kept = 0 // so that a keepalive follows
		}
		if e, found := pg.unsettled(pg.confirmed, lsn); found {
			pg.w.violate("confirmed %s, but event %s at %s is not settled", lsn, e.id, e.at)
		}
		pg.confirmed = max(pg.confirmed, lsn)
		return nil
	})
}

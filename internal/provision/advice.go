package provision

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"strings"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/config"
	"github.com/outbox-cdc/outbox-cdc/internal/jsadmin"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

const (
	clockErrorMax   = time.Minute
	duplicateWindow = 30 * time.Second // covers an answer that is late by --ack-timeout and a takeover
)

// Check returns what `outbox-cdc check` prints: what is missing, what is wrong, what can go wrong later, and what is
// fine. It checks the rights of the role and of the NATS user that it connects with.
func Check(ctx context.Context, conn *pgx.Conn, cfg sink.ClientConfig, opts Options) (Findings, error) {
	nats, natsErr := jsadmin.Dial(ctx, cfg)
	if opts.NoStream = natsErr != nil; natsErr == nil {
		defer nats.Close()
	}
	plan, err := MakePlan(ctx, conn, nats, opts)
	if err != nil {
		return nil, err
	}

	// The plan omits what setup would repair, and only warns about objects that producers use.
	fs := plan.Findings.filter(func(f Finding) bool { return f.Code.Component() != fault.ComponentSchema })
	if plan.pg.Table != nil {
		fs = append(fs, plan.pg.Schema.Check(LevelFail)...)
	}

	if natsErr != nil {
		fs.fail("stream-unknown", cmp.Or(fault.Classify(natsErr).Hint, "nats server check connection"), "%s", natsErr)
	}
	for _, a := range plan.Actions {
		thing := strings.TrimSuffix(string(a.Part), "s")
		switch {
		case a.Part == PartTables && fs.About("schema").Fault() != nil:
			continue
		case a.Result == ResultMissing && a.Part == PartSlot && plan.pg.Publication != nil: // the rest exists, maybe with events
			fs.fail(fault.Code(thing+"-missing"), "outbox-cdc recover", "%s %s does not exist", thing, a.Name)
		case a.Result == ResultMissing:
			fs.fail(fault.Code(thing+"-missing"), "outbox-cdc setup", "%s %s does not exist", thing, a.Name)
		case len(fs.About(fault.Component(thing))) == 0:
			fs.add(LevelOK, fault.Code(thing+"-ok"), "", "%s %s is as it should be", thing, a.Name)
		}
	}
	if fs.Fault() == nil {
		fs.AddError(fs.checkReceipts(ctx, conn, nats.Reader(opts.StreamSpec.Name), opts.Outbox))
		fs.AddError(probe(ctx, cfg, opts))
	}
	fs.adviseRights(plan.pg.Server.Role, opts.Table, plan.pg.Table, "SELECT", "DELETE")
	fs.adviseRights(plan.pg.Server.Role, opts.Table.Replay(), plan.pg.Replay, "SELECT", "INSERT", "DELETE")
	err = cmp.Or(fs.adviseServer(ctx, conn), fs.advisePublication(ctx, conn, opts.Outbox, plan.pg.Publication))
	if err == nil && nats != nil {
		err = fs.adviseStream(ctx, nats, opts.StreamSpec.Name)
	}
	return fs, err
}

// probe proves that the NATS user may publish, as start does. Nothing is stored.
func probe(ctx context.Context, cfg sink.ClientConfig, opts Options) error {
	stream, err := sink.NewPublisher(ctx, sink.PublisherConfig{
		Client: cfg, Stream: opts.StreamSpec.Name, Subject: opts.Subject, AckTimeout: 5 * time.Second,
	})
	if err == nil {
		stream.Close()
	}
	return err
}

// adviseRights finds rights that streaming does not need, but the worst night does.
func (fs *Findings) adviseRights(role string, name decode.TableName, t *TableInfo, rights ...string) {
	if t != nil && !t.allows(rights) {
		fs.warn("table-privileges", fmt.Sprintf("GRANT %s ON %s TO %s", strings.Join(rights, ", "), name, quoted(role)),
			"role %s lacks rights on %s that recover, replay, verify and prune need", role, name)
	}
}

// adviseServer finds settings of PostgreSQL that can stop events later.
func (fs *Findings) adviseServer(ctx context.Context, conn *pgx.Conn) error {
	var freeSlots, freeSenders, keepMB int
	var mayReplicate bool
	var role, idleTimeout string
	var now time.Time
	err := conn.QueryRow(ctx, `SELECT current_setting('max_replication_slots')::int - (SELECT count(*) FROM pg_replication_slots),
		current_setting('max_wal_senders')::int - (SELECT count(*) FROM pg_stat_get_wal_senders()),
		(SELECT setting::int FROM pg_settings WHERE name = 'max_slot_wal_keep_size'), current_user,
		(SELECT rolreplication OR rolsuper FROM pg_roles WHERE rolname = current_user)
			OR EXISTS (SELECT FROM pg_roles WHERE rolname = 'rds_replication' AND pg_has_role(oid, 'USAGE')), clock_timestamp(),
		coalesce(current_setting('idle_replication_slot_timeout', true), '0')`).
		Scan(&freeSlots, &freeSenders, &keepMB, &role, &mayReplicate, &now, &idleTimeout)
	if err != nil {
		return fmt.Errorf("read server settings: %w", err)
	}
	if freeSlots < 2 {
		fs.warn("server-slots", "ALTER SYSTEM SET max_replication_slots = 20", "%d replication slots are free: recover needs 2, status 1",
			freeSlots)
	}
	if freeSenders < 2 {
		fs.warn("server-senders", "ALTER SYSTEM SET max_wal_senders = 20",
			"%d WAL senders are free: a restart of the forwarder may have to wait", freeSenders)
	}
	if keepMB < 0 {
		fs.warn("server-wal-limit", "ALTER SYSTEM SET max_slot_wal_keep_size = '50GB'",
			"max_slot_wal_keep_size is not set: a long outage of NATS or the forwarder fills the disk of PostgreSQL")
	}
	if idleTimeout != "0" {
		fs.warn("server-idle-timeout", "ALTER SYSTEM SET idle_replication_slot_timeout = 0",
			"idle_replication_slot_timeout is %s: the slot is lost when no forwarder runs for so long", idleTimeout)
	}
	if !mayReplicate {
		fs.fail("server-role", fmt.Sprintf("ALTER ROLE %s REPLICATION", quoted(role)), "role %s may not read a replication slot", role)
	}
	fs.adviseClock("server", "PostgreSQL", now)
	return nil
}

func (fs *Findings) adviseClock(thing, server string, now time.Time) {
	if diff := time.Until(now); math.Abs(diff.Seconds()) > clockErrorMax.Seconds() {
		fs.warn(fault.Code(thing+"-clock"), "timedatectl set-ntp true", "the clock of %s differs from this one by %s", server, diff.Round(time.Second))
	}
}

// advisePublication finds row filters, and publications that make UPDATE and DELETE of the outbox fail.
func (fs *Findings) advisePublication(ctx context.Context, conn *pgx.Conn, names config.Outbox, p *PublicationInfo) error {
	if p != nil {
		for _, t := range p.Tables {
			if t.RowFilter != nil {
				fs.warn("publication-row-filter", fmt.Sprintf("ALTER PUBLICATION %s SET TABLE %s, %s", quoted(p.Name), names.Table,
					names.Table.Replay()),
					"publication %s has only the rows of %s with %s: others are not delivered through it", quoted(p.Name), t.Name, *t.RowFilter)
			}
		}
	}
	var other string
	err := conn.QueryRow(ctx, `SELECT coalesce(min(p.pubname), '') FROM pg_publication p JOIN pg_publication_tables t USING (pubname)
		JOIN pg_class c ON c.relname = tablename AND c.relnamespace = to_regnamespace(quote_ident(schemaname))
		WHERE (pubupdate OR pubdelete) AND c.oid = to_regclass($1) AND (relreplident = 'n'
			OR relreplident = 'd' AND NOT EXISTS (SELECT FROM pg_index WHERE indrelid = c.oid AND indisprimary))`,
		names.Table.String()).Scan(&other)
	if err != nil {
		return fmt.Errorf("read replica identity: %w", err)
	}
	if other != "" {
		fs.fail("table-identity", fmt.Sprintf("ALTER TABLE %s REPLICA IDENTITY FULL", names.Table),
			"publication %s publishes updates or deletes of %s, which has no replica identity: UPDATE and DELETE fail", quoted(other), names.Table)
	}
	return nil
}

// adviseStream finds settings with which events are dropped before they are read.
func (fs *Findings) adviseStream(ctx context.Context, nats *jsadmin.Client, name string) error {
	stream, err := nats.StreamStatus(ctx, name)
	if err != nil || !stream.Exists {
		return err
	}

	raiseMaxBytes := "--max-bytes=-1"
	if stream.MaxBytes > 0 {
		limits := nats.StorageLimits(ctx, stream.Replicas)
		if limits.MaxBytesRequired {
			raiseMaxBytes = "--max-bytes BYTES"
		}

		if stream.MaxBytes >= limits.Quota {
			fs.warn("stream-quota", fmt.Sprintf("nats stream edit %s --max-bytes %d", name, limits.Quota/10*9),
				"stream %s has a max_bytes of %d, the account's entire storage: when it is full, delivery stops", name, stream.MaxBytes)
		}
	}

	if stream.MaxMsgs > 0 || stream.MaxBytes > 0 {
		effect := "it drops its oldest events, read or not"
		if stream.Discard == "new" {
			effect = "delivery stops"
		}
		fs.warn("stream-limit", fmt.Sprintf("nats stream edit %s --max-msgs=-1 %s", name, raiseMaxBytes),
			"stream %s has %d messages (max_msgs %d) and %d bytes (max_bytes %d): when it is full, %s",
			name, stream.Messages, stream.MaxMsgs, stream.Bytes, stream.MaxBytes, effect)
	}
	if stream.Retention == "interest" && stream.Consumers == 0 {
		fs.warn("stream-no-interest", "nats consumer add "+name, "stream %s has interest retention and no consumer: it discards every event", name)
	}
	if stream.MaxMsgSize > 0 {
		fs.warn("stream-message-size", fmt.Sprintf("nats stream edit %s --max-msg-size=-1", name),
			"stream %s has a max_msg_size of %d bytes: larger events become dead letters", name, stream.MaxMsgSize)
	}
	if stream.MaxMsgsPerSubj > 0 {
		fs.warn("stream-per-subject", fmt.Sprintf("nats stream edit %s --max-msgs-per-subject=-1", name),
			"stream %s keeps %d messages of a subject: it drops older events unread", name, stream.MaxMsgsPerSubj)
	}
	if stream.DuplicateWindow < duplicateWindow {
		fs.warn("stream-window", fmt.Sprintf("nats stream edit %s --dupe-window 2m", name),
			"stream %s has a duplicate window of %s: beside other publishers, a late copy may be stored twice", name, stream.DuplicateWindow)
	}
	late, err := nats.ConsumersBehind(ctx, name, stream.FirstSequence)
	if err != nil {
		fs.warn("stream-consumers", "nats consumer report "+name, "%s", err)
	}
	for _, consumer := range late {
		fix := fmt.Sprintf("nats stream edit %s --max-age 0 %s", name, raiseMaxBytes)
		if consumer.Filtered {
			fs.warn("stream-maybe-dropped", fix, "consumer %s may have missed up to %d messages that stream %s has dropped",
				consumer.Name, consumer.Dropped, name)
			continue
		}

		fs.warn("stream-dropped", fix, "stream %s has dropped %d messages that consumer %s had not acknowledged",
			name, consumer.Dropped, consumer.Name)
	}
	fs.adviseClock("stream", "NATS", stream.ServerTime)
	return nil
}

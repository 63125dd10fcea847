// Package outbox implements the producer side of the transactional outbox pattern.
//
// [Append] inserts events into the outbox table in the same transaction as the change that they
// describe, so that either both are committed or neither is. The outbox-cdc forwarder then publishes
// the committed events to NATS JetStream; this package never connects to NATS.
//
//	err := pgx.BeginFunc(ctx, pool, func(tx pgx.Tx) error {
//		if _, err := tx.Exec(ctx, "INSERT INTO orders ..."); err != nil {
//			return err
//		}
//
//		_, err := outbox.Append(ctx, tx, outbox.Event{
//			AggregateType: "order",
//			AggregateID:   "42",
//			Type:          "OrderPlaced",
//			Payload:       order,
//		})
//		return err
//	})
//
// Use [AppendSQL] with database/sql, and [Table] for a table other than public.outbox. Package
// outboxtest asserts in a test that an event was appended.
//
// The table must have the columns that "outbox-cdc setup" creates. The role needs INSERT on the table
// and USAGE on its schema. If it also has SELECT, a unique violation identifies the offending event.
package outbox

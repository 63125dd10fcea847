// Books one invoice for each order, until it is interrupted. JetStream may deliver a message more
// than once. The event ID is recorded in the same transaction as the invoice, so a redelivery has no
// effect. An event that can never be booked is set aside in inbox_dead_letter. After any other error
// the program exits, and JetStream redelivers what was not acknowledged.

import { AckPolicy, jetstream, jetstreamManager } from "@nats-io/jetstream";
import { connect } from "@nats-io/transport-node";
import pg from "pg";

// order_id is deliberately not unique, so that a duplicate invoice would be visible.
const createTableSQL = `
CREATE TABLE IF NOT EXISTS invoices (
  id       bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
  order_id bigint NOT NULL,
  customer text   NOT NULL,
  cents    bigint NOT NULL)`;

// The inbox tables are created by `outbox-cdc migrate up --inbox`.
const recordEventSQL = "INSERT INTO inbox (consumer, event_id) VALUES ('billing', $1) ON CONFLICT DO NOTHING";
const insertInvoiceSQL = "INSERT INTO invoices (order_id, customer, cents) VALUES ($1, $2, $3)";

// The event gets no inbox row, so `outbox-cdc replay` has it handled again. If that fails too, the event
// keeps its one dead letter.
const setAsideSQL = `
INSERT INTO inbox_dead_letter (
  consumer, event_id, event_type, aggregate_type, aggregate_id,
  stream, stream_sequence, subject, headers, payload, reason_code, reason, attempts)
SELECT 'billing', $1, 'OrderPlaced', 'order', '', 'OUTBOX', $2, $3, '{}', $4, 'permanent', $5, 1
WHERE NOT EXISTS (
  SELECT FROM inbox_dead_letter
  WHERE consumer = 'billing' AND event_id = nullif($1, '') AND resolved_at IS NULL)`;

const resolveSQL = `
UPDATE inbox_dead_letter SET resolved_at = now(), resolution = 'replayed'
WHERE consumer = 'billing' AND event_id = $1 AND resolved_at IS NULL`;

// isPermanent reports whether an error is due to the event: it is not JSON, it has no payload, or
// PostgreSQL rejects its values (SQLSTATE classes 22 and 23).
function isPermanent(error) {
  return error instanceof SyntaxError || error instanceof TypeError || /^2[23]/.test(error.code);
}

// bookInvoice returns false if the event has already been handled.
async function bookInvoice(db, { eventId, payload }) {
  await db.query("BEGIN");

  try {
    const recorded = await db.query(recordEventSQL, [eventId]);
    const isNew = recorded.rowCount === 1;
    if (isNew) {
      await db.query(insertInvoiceSQL, [payload.order, payload.customer, payload.cents]);
      await db.query(resolveSQL, [eventId]);
    }

    await db.query("COMMIT");
    return isNew;
  } catch (error) {
    await db.query("ROLLBACK");
    throw error;
  }
}

// handle returns what has become of the event.
async function handle(db, message) {
  try {
    const event = message.json();
    const booked = await bookInvoice(db, event);

    return `${booked ? "booked" : "ignored duplicate of"} order ${event.aggregateId}`;
  } catch (error) {
    if (!isPermanent(error)) {
      throw error;
    }

    const eventId = message.headers?.get("Outbox-Event-Id") ?? "";
    const reason = error.message.replaceAll("\0", "");
    await db.query(setAsideSQL, [eventId, message.seq, message.subject, Buffer.from(message.data), reason]);

    return `set aside message ${message.seq}: ${reason}`;
  }
}

const db = new pg.Client(process.env.DATABASE_URL);
await db.connect();
await db.query(createTableSQL);

const nc = await connect({ servers: process.env.NATS_URL, maxReconnectAttempts: -1 });
const manager = await jetstreamManager(nc);
await manager.consumers.add("OUTBOX", {
  durable_name: "billing-node",
  filter_subject: "outbox.order.OrderPlaced",
  ack_policy: AckPolicy.Explicit,
});
const consumer = await jetstream(nc).consumers.get("OUTBOX", "billing-node");

for await (const message of await consumer.consume()) {
  const outcome = await handle(db, message);

  // Acknowledging before the commit would lose the event in a crash.
  await message.ackAck();

  console.log(outcome);
}

// Books one invoice for each order, until it is interrupted. JetStream may deliver a message more
// than once. The event ID is recorded in the same transaction as the invoice, so a redelivery has no
// effect. After an error the program exits, and JetStream redelivers what was not acknowledged.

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

// The table is created by `outbox-cdc migrate up --inbox`.
const recordEventSQL = "INSERT INTO inbox (consumer, event_id) VALUES ('billing', $1) ON CONFLICT DO NOTHING";
const insertInvoiceSQL = "INSERT INTO invoices (order_id, customer, cents) VALUES ($1, $2, $3)";

// bookInvoice returns false if the event has already been handled.
async function bookInvoice(db, { eventId, payload }) {
  await db.query("BEGIN");

  try {
    const recorded = await db.query(recordEventSQL, [eventId]);
    const isNew = recorded.rowCount === 1;
    if (isNew) {
      await db.query(insertInvoiceSQL, [payload.order, payload.customer, payload.cents]);
    }

    await db.query("COMMIT");
    return isNew;
  } catch (error) {
    await db.query("ROLLBACK");
    throw error;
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
  const event = message.json();
  const booked = await bookInvoice(db, event);

  // Acknowledging before the commit would lose the event in a crash.
  await message.ackAck();

  console.log(`${booked ? "booked" : "skipped duplicate of"} order ${event.aggregateId}`);
}

"""Books one invoice for each order, until it is interrupted.

JetStream may deliver a message more than once. The event ID is recorded in the same transaction as
the invoice, so a redelivery has no effect. After an error the program exits, and JetStream
redelivers what was not acknowledged.
"""

import asyncio
import contextlib
import json
import os

import nats
import psycopg

# order_id is deliberately not unique, so that a duplicate invoice would be visible.
CREATE_TABLE_SQL = """
CREATE TABLE IF NOT EXISTS invoices (
    id       bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    order_id bigint NOT NULL,
    customer text   NOT NULL,
    cents    bigint NOT NULL)"""

# The table is created by `outbox-cdc migrate up --inbox`.
RECORD_EVENT_SQL = "INSERT INTO inbox (consumer, event_id) VALUES ('billing', %s) ON CONFLICT DO NOTHING"
INSERT_INVOICE_SQL = "INSERT INTO invoices (order_id, customer, cents) VALUES (%(order)s, %(customer)s, %(cents)s)"


async def book_invoice(db, event):
    """Returns False if the event has already been handled."""
    async with db.transaction():
        recorded = await db.execute(RECORD_EVENT_SQL, [event["eventId"]])
        if recorded.rowcount == 0:
            return False

        await db.execute(INSERT_INVOICE_SQL, event["payload"])

    return True


async def consume(db, subscription):
    while True:
        try:
            messages = await subscription.fetch(batch=1)
        except asyncio.TimeoutError:
            continue  # No event has arrived.

        for message in messages:
            event = json.loads(message.data)
            booked = await book_invoice(db, event)

            # Acknowledging before the commit would lose the event in a crash.
            await message.ack_sync()

            outcome = "booked" if booked else "skipped duplicate of"
            print(f"{outcome} order {event['aggregateId']}", flush=True)


async def main():
    # Without autocommit, a transaction block could be a mere savepoint, which commits nothing.
    async with await psycopg.AsyncConnection.connect(os.environ["DATABASE_URL"], autocommit=True) as db:
        await db.execute(CREATE_TABLE_SQL)

        nc = await nats.connect(os.environ["NATS_URL"], max_reconnect_attempts=-1)
        subscription = await nc.jetstream().pull_subscribe(
            "outbox.order.OrderPlaced", durable="billing-python", stream="OUTBOX"
        )

        await consume(db, subscription)


if __name__ == "__main__":
    with contextlib.suppress(KeyboardInterrupt):
        asyncio.run(main())

"""Books one invoice for each order, until it is interrupted.

JetStream may deliver a message more than once. The event ID is recorded in the same transaction as
the invoice, so a redelivery has no effect. An event that can never be booked is set aside in
inbox_dead_letter. After any other error the program exits, and JetStream redelivers what was not
acknowledged.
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

# The inbox tables are created by `outbox-cdc migrate up --inbox`.
RECORD_EVENT_SQL = "INSERT INTO inbox (consumer, event_id) VALUES ('billing', %s) ON CONFLICT DO NOTHING"
INSERT_INVOICE_SQL = "INSERT INTO invoices (order_id, customer, cents) VALUES (%s, %s, %s)"

# The event gets no inbox row, so `outbox-cdc replay` has it handled again. If that fails too, the event
# keeps its one dead letter.
SET_ASIDE_SQL = """
INSERT INTO inbox_dead_letter (
    consumer, event_id, event_type, aggregate_type, aggregate_id,
    stream, stream_sequence, subject, headers, payload, reason_code, reason, attempts)
SELECT 'billing', %s, 'OrderPlaced', 'order', '', 'OUTBOX', %s, %s, '{}', %s, 'permanent', %s, 1
WHERE NOT EXISTS (
    SELECT FROM inbox_dead_letter
    WHERE consumer = 'billing' AND event_id = nullif(%s, '') AND resolved_at IS NULL)"""

RESOLVE_SQL = """
UPDATE inbox_dead_letter SET resolved_at = now(), resolution = 'replayed'
WHERE consumer = 'billing' AND event_id = %s AND resolved_at IS NULL"""

# These are due to the event: it is not JSON, a field is missing, or PostgreSQL rejects a value.
PERMANENT_ERRORS = (ValueError, KeyError, TypeError, psycopg.DataError, psycopg.IntegrityError)


def as_text(value):
    """As text, a value of the wrong type is a data error like any other. A null has to remain NULL."""
    return None if value is None else str(value)


async def book_invoice(db, event):
    """Returns False if the event has already been handled."""
    async with db.transaction():
        recorded = await db.execute(RECORD_EVENT_SQL, [event["eventId"]])
        if recorded.rowcount == 0:
            return False

        payload = event["payload"]
        await db.execute(INSERT_INVOICE_SQL, [as_text(payload[field]) for field in ("order", "customer", "cents")])
        await db.execute(RESOLVE_SQL, [event["eventId"]])

    return True


async def handle(db, message):
    """Returns what has become of the event."""
    try:
        event = json.loads(message.data)
        outcome = "booked" if await book_invoice(db, event) else "ignored duplicate of"

        return f"{outcome} order {event['aggregateId']}"
    except PERMANENT_ERRORS as error:
        event_id = (message.headers or {}).get("Outbox-Event-Id", "")
        sequence = message.metadata.sequence.stream
        await db.execute(SET_ASIDE_SQL, [event_id, sequence, message.subject, message.data, repr(error), event_id])

        return f"set aside message {sequence}: {error!r}"


async def consume(db, subscription):
    while True:
        try:
            messages = await subscription.fetch(batch=1)
        except asyncio.TimeoutError:
            continue  # No event has arrived.

        for message in messages:
            outcome = await handle(db, message)

            # Acknowledging before the commit would lose the event in a crash.
            await message.ack_sync()

            print(outcome, flush=True)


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

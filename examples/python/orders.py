"""Places an order.

The order and its event are written in one transaction, so either both are committed or neither is.
The program never connects to NATS; outbox-cdc publishes the event.
"""

import os

import psycopg
from psycopg.types.json import Jsonb

CREATE_TABLE_SQL = """
CREATE TABLE IF NOT EXISTS orders (
    id       bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    customer text   NOT NULL,
    item     text   NOT NULL,
    cents    bigint NOT NULL)"""

INSERT_ORDER_SQL = "INSERT INTO orders (customer, item, cents) VALUES (%s, %s, %s) RETURNING id"
APPEND_EVENT_SQL = "SELECT outbox_append('order', %s, 'OrderPlaced', %s)"


def place_order(db, customer, item, cents):
    """Writes an order and its event. An exception rolls back both."""
    with db.transaction():
        (order_id,) = db.execute(INSERT_ORDER_SQL, [customer, item, cents]).fetchone()

        payload = {"order": order_id, "customer": customer, "item": item, "cents": cents}
        db.execute(APPEND_EVENT_SQL, [str(order_id), Jsonb(payload)])

    return order_id


def main():
    with psycopg.connect(os.environ["DATABASE_URL"], autocommit=True) as db:
        db.execute(CREATE_TABLE_SQL)

        order_id = place_order(db, "Ada", "tea", 450)
        print(f"placed order {order_id}")


if __name__ == "__main__":
    main()

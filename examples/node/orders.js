// Places an order. The order and its event are written in one transaction, so either both are
// committed or neither is. The program never connects to NATS; outbox-cdc publishes the event.

import pg from "pg";

const createTableSQL = `
CREATE TABLE IF NOT EXISTS orders (
  id       bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
  customer text   NOT NULL,
  item     text   NOT NULL,
  cents    bigint NOT NULL)`;

const insertOrderSQL = "INSERT INTO orders (customer, item, cents) VALUES ($1, $2, $3) RETURNING id";
const appendEventSQL = "SELECT outbox_append('order', $1, 'OrderPlaced', $2)";

// placeOrder needs a client, not a pool, because a transaction belongs to one connection.
async function placeOrder(db, customer, item, cents) {
  await db.query("BEGIN");

  try {
    const inserted = await db.query(insertOrderSQL, [customer, item, cents]);
    const { id } = inserted.rows[0];

    const payload = { order: Number(id), customer, item, cents };
    await db.query(appendEventSQL, [id, JSON.stringify(payload)]);

    await db.query("COMMIT");
    return id;
  } catch (error) {
    await db.query("ROLLBACK");
    throw error;
  }
}

const db = new pg.Client(process.env.DATABASE_URL);
await db.connect();
await db.query(createTableSQL);

const id = await placeOrder(db, "Ada", "tea", 450);
console.log(`placed order ${id}`);

await db.end();

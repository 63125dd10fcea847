import { eq, sql } from "drizzle-orm";
import { drizzle } from "drizzle-orm/node-postgres";
import { orders } from "./schema.js";

const db = drizzle(process.env.APP_URL);

// Insert block 1 of "Drizzle".

await db.$client.end();

import { PrismaPg } from "@prisma/adapter-pg";
import { PrismaClient } from "./client/index.js";

const adapter = new PrismaPg({ connectionString: process.env.APP_URL });
const prisma = new PrismaClient({ adapter });

// Insert block 2 of "Prisma".

await prisma.$disconnect();

# Insert block 1 of "Prisma".

# Prisma would download its schema engine, which is not on npm, and which only migrations need.
PRISMA_SCHEMA_ENGINE_BINARY=/bin/false CHECKPOINT_DISABLE=1 node_modules/.bin/prisma generate

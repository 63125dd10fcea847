# Insert block 1 of "Prisma".

# This would drop an outbox table in the schema public.
node_modules/.bin/drizzle-kit push --force --dialect postgresql --schema schema.js --url "$OWNER_URL"

outbox-cdc migrate sql >shop/migrations/outbox_cdc.sql
APP_URL=$OWNER_URL /usr/bin/python3 -m django migrate --settings settings
# Insert block 3 of "With a migration tool".

outbox-cdc migrate sql >db/outbox_cdc.sql
/usr/bin/ruby migrate.rb
# Insert block 3 of "With a migration tool".

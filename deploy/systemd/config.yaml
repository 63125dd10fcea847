# The configuration of outbox-cdc.service. Each key is a flag of `outbox-cdc start --help` or
# `outbox-cdc --help`. Other commands read this file if you pass it with --config.
#
# It contains credentials, so keep its owner root:outbox-cdc and its mode 0640, and do the same for
# the files that it names. Those are read at each connection, but a change to this file needs a restart.

database-url: postgres://outbox_cdc:change-me@127.0.0.1:5432/app
nats-url: nats://127.0.0.1:4222

# NATS credentials and TLS.
#nats-creds: /etc/outbox-cdc/nats.creds
#nats-ca: /etc/outbox-cdc/nats-ca.pem

# Name the outbox if the database has several. Do not repeat its table, stream, subject or format
# here: `outbox-cdc setup` stores them.
#slot: outbox

#http: 127.0.0.1:9477

# Delete delivered rows after this time. By default, they are kept.
#retention: 7d

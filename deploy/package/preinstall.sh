#!/bin/sh
# Creates the service's account, before files that belong to its group are unpacked.
# Removing the package keeps the account, because credentials files may still belong to it.
set -e

if ! getent group outbox-cdc >/dev/null; then
  groupadd --system outbox-cdc
fi

if ! getent passwd outbox-cdc >/dev/null; then
  useradd --system --gid outbox-cdc --home-dir /nonexistent --no-create-home --shell /usr/sbin/nologin outbox-cdc
fi

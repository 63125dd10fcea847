#!/bin/sh
# Tells systemd that the unit file has changed. The service is neither started nor restarted,
# because a new installation needs `outbox-cdc setup` first, and an upgrade may need a migration.

if [ -d /run/systemd/system ]; then
  systemctl daemon-reload || true
fi

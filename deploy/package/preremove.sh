#!/bin/sh
# Stops the service when the package is removed, but not when it is upgraded.
# On removal, dpkg passes "remove" and rpm passes 0.

case $1 in
remove | 0)
  if [ -d /run/systemd/system ]; then
    systemctl disable --now outbox-cdc.service || true
  fi
  ;;
esac

#!/usr/bin/env bash
# Places orders and books invoices against temporary local servers, connected by outbox-cdc.
#   ORDERS=1000  number of orders to place; every tenth is rolled back
#   CHAOS=1      terminate the forwarder's replication connection five times during the run
set -euo pipefail
cd "$(dirname "$0")/.."
.ci/need
make -s examples
PATH=$PWD/bin:$PATH:$(printf '%s:' /usr/pgsql-*/bin /opt/homebrew/opt/postgresql@*/bin /usr/local/opt/postgresql@*/bin)

tmp=$(mktemp -d)
pids=()
cleanup() {
  trap - EXIT
  for pid in "${pids[@]}"; do kill "$pid" 2>/dev/null && wait "$pid" || true; done
  rm -rf "$tmp"
}
trap cleanup EXIT
trap 'exit 130' INT TERM

# Starts a program in its own process group, so that Ctrl-C reaches it only through cleanup.
background() {
  set -m
  "$@" &
  set +m
  pids=("$!" "${pids[@]}")
}

count() { psql -XAtqc "SELECT count(*) FROM $1" "$DATABASE_URL"; }

background outbox-cdc dev --http off >"$tmp/env" 2>"$tmp/dev.log"
until grep -q NATS_URL "$tmp/env"; do
  kill -0 "${pids[0]}" 2>/dev/null || { cat "$tmp/dev.log" >&2; exit 1; }
  sleep 0.1
done
# shellcheck source=/dev/null
. "$tmp/env"

outbox-cdc migrate up --inbox >/dev/null
background billing 2>"$tmp/billing.log"

if [ -n "${CHAOS:-}" ]; then
  disconnect_forwarder() {
    for _ in {1..5}; do
      sleep 0.3
      psql -XAtqc 'SELECT pg_terminate_backend(active_pid) FROM pg_replication_slots WHERE active' "$DATABASE_URL"
    done
  }
  background disconnect_forwarder >/dev/null
fi

orders -n "${ORDERS:-1000}"
outbox-cdc wait --timeout 1m >/dev/null
committed=$(count orders)

# Give billing up to 30 seconds to catch up.
for _ in {1..300}; do
  booked=$(count invoices 2>/dev/null || echo 0)
  [ "$booked" -lt "$committed" ] || break
  sleep 0.1
done

# The exit code is 1 while the forwarder reconnects.
status=$(outbox-cdc status --json 2>/dev/null) || true
arrived=$(echo "$status" | sed -n '/"stream": {/,/}/s/.*"messages": *\([0-9]*\).*/\1/p')
echo "committed $committed orders, $arrived events arrived, $booked invoices booked"
[ "$committed" = "$arrived" ] && [ "$committed" = "$booked" ] || { cat "$tmp"/*.log >&2; exit 1; }

#!/bin/sh
# Waits until this instance is the leader, and then runs its arguments as a command.
put() { curl -fsS -X PUT --data "$2" "http://berth:8500/v1/$1"; }
session=$(put session/create '{"TTL": "5s"}' | cut -d '"' -f 4)

until [ "$(put "kv/leader?acquire=$session" "$(hostname)")" = true ]; do
  sleep 1
  put "session/renew/$session" > /dev/null || exit 1
done

# If these renewals stop or fail, Berth kills the instance before another one can get the lock.
while sleep 1; do put "session/renew/$session" > /dev/null; done &
exec "$@"

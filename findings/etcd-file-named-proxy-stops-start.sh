#!/usr/bin/env bash
# etcd 3.7.5: an unknown file beside `member` only causes a warning, unless its name is `proxy`. The member then
# refuses to start, although that name belonged to the v2 proxy, which etcd 3.6 removed. The message speaks of a
# directory, but an empty regular file has the same effect.
#
# Output seen:
#   notes: starts
#   proxy: invalid datadir; both member and proxy directories exist
#
# The script needs Go and the loopback ports 23791 and 23801, and fails if the output changes.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
go mod init finding
go get -tool go.etcd.io/etcd/server/v3@v3.7.5
CGO_ENABLED=0 go build -trimpath -o etcd go.etcd.io/etcd/server/v3

start() {
  local outcomes='ready to serve client requests\|invalid datadir[^"]*' pid
  ./etcd --data-dir data --listen-peer-urls http://127.0.0.1:23801 \
    --listen-client-urls http://127.0.0.1:23791 --advertise-client-urls http://127.0.0.1:23791 2>log &
  pid=$!
  for _ in $(seq 300); do
    grep -q "$outcomes" log && break
    sleep 0.1
  done
  kill "$pid" 2>/dev/null || true
  wait "$pid" || true
  grep -o -m1 "$outcomes" log | sed 's/^ready.*/starts/'
}

start >/dev/null
output=$(for name in notes proxy; do
  touch "data/$name"
  echo "$name: $(start)"
done)
echo "$output"
[ "$output" = "notes: starts
proxy: invalid datadir; both member and proxy directories exist" ]

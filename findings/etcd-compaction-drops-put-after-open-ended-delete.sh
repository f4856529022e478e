#!/usr/bin/env bash
# etcd 3.7.5: a transaction may delete all keys from one on, and then put one of them again. A compaction at exactly the
# revision of that transaction removes the put from the database, although it is the current version of its key. The key
# is then missing after a restart. A compaction at the next revision keeps it.
#
# Output seen:
#   compacted at the transaction: missing after a restart
#   compacted one revision later: present after a restart
#
# The script needs Go, curl and the loopback ports 22811 and 22812, and fails if the output changes.
set -euo pipefail
work=$(mktemp -d)
pid=
stop() { [ -z "$pid" ] || { kill "$pid"; wait "$pid" || true; pid=; }; }
trap 'stop; rm -rf "$work"' EXIT
cd "$work"
go mod init finding
go get -tool go.etcd.io/etcd/server/v3@v3.7.5
CGO_ENABLED=0 go build -trimpath -o etcd go.etcd.io/etcd/server/v3

client=http://127.0.0.1:22811
call() { curl --silent --show-error --fail --noproxy '*' "$client/v3/$1" --data "$2"; }
start() {
  ./etcd --data-dir "$1" --listen-peer-urls http://127.0.0.1:22812 \
    --listen-client-urls $client --advertise-client-urls $client 2>log &
  pid=$!
  for _ in $(seq 300); do
    call kv/range '{"key": "aw=="}' >/dev/null 2>&1 && break
    sleep 0.1
  done
}

# The key is `k`, and the deleted range begins at `a`. The transaction has revision 3.
compact_and_restart() { # REVISION LABEL
  start "data-$1"
  call kv/put '{"key": "aw=="}' >/dev/null
  call kv/txn '{"success": [{"request_delete_range": {"key": "YQ==", "range_end": "AA=="}},
    {"request_put": {"key": "aw==", "value": "dg=="}}]}' >/dev/null
  call kv/put '{"key": "eg=="}' >/dev/null
  call kv/compaction "{\"revision\": $1, \"physical\": true}" >/dev/null
  stop
  start "data-$1"
  response=$(call kv/range '{"key": "aw=="}')
  [[ $response == *kvs* ]] && state=present || state=missing
  stop
  echo "$2: $state after a restart" >>output
}
compact_and_restart 3 "compacted at the transaction"
compact_and_restart 4 "compacted one revision later"

cat output
[ "$(cat output)" = "compacted at the transaction: missing after a restart
compacted one revision later: present after a restart" ]

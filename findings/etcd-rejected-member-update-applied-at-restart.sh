#!/usr/bin/env bash
# etcd 3.7.2: a MemberUpdate that was rejected because another member had the peer URL takes effect at the next
# restart, if that other member has been removed in the meantime.
#
# Output seen:
#   update: Error: etcdserver: Peer URLs already exists
#   before the restart: http://127.0.0.1:23802
#   after the restart: http://127.0.0.1:23803
#
# The script needs Go and the loopback ports 23792 and 23802, and fails if the output changes.
set -euo pipefail
work=$(mktemp -d)
pid=
trap '[ -z "$pid" ] || stop; rm -rf "$work"' EXIT
cd "$work"
go mod init finding
go get -tool go.etcd.io/etcd/server/v3@v3.7.2 go.etcd.io/etcd/etcdctl/v3@v3.7.2
CGO_ENABLED=0 go build -trimpath -o etcd go.etcd.io/etcd/server/v3
CGO_ENABLED=0 go build -trimpath -o etcdctl go.etcd.io/etcd/etcdctl/v3

client=http://127.0.0.1:23792 peer=http://127.0.0.1:23802 other=http://127.0.0.1:23803
ctl() { ./etcdctl --endpoints $client "$@"; }
start() {
  ./etcd --name voter --data-dir data --listen-peer-urls $peer --initial-advertise-peer-urls $peer \
    --initial-cluster voter=$peer --listen-client-urls $client --advertise-client-urls $client 2>log &
  pid=$!
  for _ in $(seq 300); do
    grep -q 'ready to serve client requests' log && break
    sleep 0.1
  done
}
stop() {
  kill "$pid"
  wait "$pid" || true
}
member() { # PATTERN FIELD: prints one field of the matching row of the member list
  ctl member list | awk -F ', ' -v pattern="$1" -v field="$2" '$0 ~ pattern { print $field }'
}

start
ctl member add learner --learner --peer-urls $other >/dev/null
output="update: $(ctl member update "$(member voter 1)" --peer-urls $other 2>&1 | grep '^Error' || true)"
ctl member remove "$(member unstarted 1)" >/dev/null
output+=$'\n'"before the restart: $(member voter 4)"
stop
start
output+=$'\n'"after the restart: $(member voter 4)"

echo "$output"
[ "$output" = "update: Error: etcdserver: Peer URLs already exists
before the restart: $peer
after the restart: $other" ]

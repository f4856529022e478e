#!/usr/bin/env bash
# etcd 3.7.5: a store that has never been compacted accepts a compaction at revision 0. From then on, HashKV for the
# current revision, which is also requested as revision 0, returns that compaction's cached hash whatever is written.
# A request that names the current revision still gets the right hash.
#
# Output seen:
#   before the compaction, a put changes the current hash: yes
#   after the compaction, a put changes the current hash: no
#   the current hash equals that of the named revision: no
#
# The script needs Go, curl and the loopback ports 22791 and 22801, and fails if the output changes.
set -euo pipefail
work=$(mktemp -d)
pid=
trap '[ -z "$pid" ] || { kill "$pid"; wait "$pid" || true; }; rm -rf "$work"' EXIT
cd "$work"
go mod init finding
go get -tool go.etcd.io/etcd/server/v3@v3.7.5
CGO_ENABLED=0 go build -trimpath -o etcd go.etcd.io/etcd/server/v3

client=http://127.0.0.1:22791
./etcd --data-dir data --listen-peer-urls http://127.0.0.1:22801 \
  --listen-client-urls $client --advertise-client-urls $client 2>log &
pid=$!
for _ in $(seq 300); do
  grep -q 'serving client traffic' log && break
  sleep 0.1
done

call() { curl --silent --show-error --fail --noproxy '*' "$client/v3/$1" --data "$2"; }
put() { call kv/put '{"key": "YQ=="}' >/dev/null; }
hash_at() { call maintenance/hashkv "{\"revision\": $1}" | grep -o '"hash": *[0-9]*'; }
answer() { if "$@"; then echo yes; else echo no; fi; }

first=$(hash_at 0)
put
second=$(hash_at 0)
call kv/compaction '{"revision": 0, "physical": true}' >/dev/null
put
third=$(hash_at 0)
put
fourth=$(hash_at 0)
named=$(hash_at 4)
output="before the compaction, a put changes the current hash: $(answer [ "$first" != "$second" ])
after the compaction, a put changes the current hash: $(answer [ "$third" != "$fourth" ])
the current hash equals that of the named revision: $(answer [ "$fourth" = "$named" ])"

echo "$output"
[ "$output" = "before the compaction, a put changes the current hash: yes
after the compaction, a put changes the current hash: no
the current hash equals that of the named revision: no" ]

#!/usr/bin/env bash
# etcdutl 3.7.5: `etcdutl hashkv` writes to the snapshot file that it is given. The SHA-256 hash at the end of the file
# then no longer fits, so `etcdutl snapshot restore` rejects the file.
#
# Output seen:
#   the file can be restored before hashkv: yes
#   hashkv leaves the file unchanged: no
#   the file can be restored after hashkv: no
#
# The script needs Go and the loopback ports 22791 and 22801, and fails if the output changes.
set -euo pipefail
work=$(mktemp -d)
pid=
trap '[ -z "$pid" ] || { kill "$pid"; wait "$pid" || true; }; rm -rf "$work"' EXIT
cd "$work"
go mod init finding
go get -tool go.etcd.io/etcd/{server,etcdctl,etcdutl}/v3@v3.7.5
for program in server etcdctl etcdutl; do
  CGO_ENABLED=0 go build -trimpath -o $program go.etcd.io/etcd/$program/v3
done

client=http://127.0.0.1:22791
./server --data-dir data --listen-peer-urls http://127.0.0.1:22801 \
  --listen-client-urls $client --advertise-client-urls $client 2>log &
pid=$!
for _ in $(seq 300); do
  grep -q 'serving client traffic' log && break
  sleep 0.1
done

answer() { if "$@" &>/dev/null; then echo yes; else echo no; fi; }

./etcdctl --endpoints $client put a b >/dev/null
./etcdctl --endpoints $client snapshot save saved.db &>/dev/null
cp saved.db hashed.db
./etcdutl hashkv hashed.db &>/dev/null
output="the file can be restored before hashkv: $(answer ./etcdutl snapshot restore saved.db --data-dir before)
hashkv leaves the file unchanged: $(answer cmp saved.db hashed.db)
the file can be restored after hashkv: $(answer ./etcdutl snapshot restore hashed.db --data-dir after)"

echo "$output"
[ "$output" = "the file can be restored before hashkv: yes
hashkv leaves the file unchanged: no
the file can be restored after hashkv: no" ]

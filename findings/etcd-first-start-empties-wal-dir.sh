#!/usr/bin/env bash
# etcd 3.6.16: the first start of a member deletes everything in the directory that --wal-dir names, including
# unrelated files and subdirectories. It logs nothing about them. An unrelated file in --data-dir is kept.
#
# Output seen:
#   data-dir: member notes.txt
#   wal-dir: 0000000000000000-0000000000000000.wal
#   log lines about the deleted files: 0
#
# The script needs Go and the loopback ports 23791 and 23801, and fails if the output changes.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
go mod init finding
go get -tool go.etcd.io/etcd/server/v3@v3.6.16
CGO_ENABLED=0 go build -trimpath -o etcd go.etcd.io/etcd/server/v3

mkdir -p data wal/archive
touch data/notes.txt wal/readme.txt wal/archive/old.txt
./etcd --data-dir data --wal-dir wal --listen-peer-urls http://127.0.0.1:23801 \
  --listen-client-urls http://127.0.0.1:23791 --advertise-client-urls http://127.0.0.1:23791 2>log &
pid=$!
for _ in $(seq 300); do
  grep -q 'ready to serve client requests' log && break
  sleep 0.1
done
kill "$pid"
wait "$pid" || true

output="data-dir: $(ls data | xargs)
wal-dir: $(ls wal | xargs)
log lines about the deleted files: $(grep -c 'readme.txt\|archive' log || true)"
echo "$output"
[ "$output" = "data-dir: member notes.txt
wal-dir: 0000000000000000-0000000000000000.wal
log lines about the deleted files: 0" ]

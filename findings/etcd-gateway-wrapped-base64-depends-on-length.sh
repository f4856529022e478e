#!/usr/bin/env bash
# etcd 3.7.2: the JSON gateway accepts or rejects base64 with line breaks depending on its length, including the
# line breaks. The decoder skips line breaks, but it expects padding only if that length is a multiple of four. A
# padded value that the `base64` command has wrapped is therefore accepted only if it has 4, 8, 12... line breaks.
#
# Output seen, for values of several sizes that are wrapped at 76 columns:
#   55 bytes, line breaks 0, length 76: status 200
#   58 bytes, line breaks 1, length 81: status 400
#   115 bytes, line breaks 2, length 158: status 400
#   172 bytes, line breaks 3, length 235: status 400
#   229 bytes, line breaks 4, length 312: status 200
#
# The script needs Go, curl and the loopback ports 23792 and 23802, and fails if the output changes.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
go mod init finding
go get -tool go.etcd.io/etcd/server/v3@v3.7.2
CGO_ENABLED=0 go build -trimpath -o etcd go.etcd.io/etcd/server/v3

url=http://127.0.0.1:23792
./etcd --data-dir data --listen-peer-urls http://127.0.0.1:23802 \
  --listen-client-urls "$url" --advertise-client-urls "$url" 2>log &
pid=$!
trap 'kill "$pid"; wait "$pid" || true; rm -rf "$work"' EXIT
for _ in $(seq 300); do
  curl -sf -o /dev/null "$url/readyz" && break
  sleep 0.1
done

output=$(for size in 55 58 115 172 229; do
  value=$(printf "%${size}s" x | base64 -w 76)
  breaks=$(printf %s "$value" | wc -l)
  status=$(curl -s -o /dev/null -w '%{http_code}' "$url/v3/kv/put" \
    -d "{\"key\":\"YQ==\",\"value\":\"${value//$'\n'/\\n}\"}")
  echo "$size bytes, line breaks $breaks, length ${#value}: status $status"
done)
echo "$output"
[ "$output" = "55 bytes, line breaks 0, length 76: status 200
58 bytes, line breaks 1, length 81: status 400
115 bytes, line breaks 2, length 158: status 400
172 bytes, line breaks 3, length 235: status 400
229 bytes, line breaks 4, length 312: status 200" ]

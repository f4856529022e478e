#!/usr/bin/env bash
# etcd 3.7.2: when the client port redirects a path with a doubled slash to its canonical form, it escapes the
# percent signs of the path a second time. The redirect thus leads to a different path. For example, /%76ersion is
# a valid spelling of /version and is served, but //%76ersion is redirected to a path that does not exist.
#
# Output seen:
#   /%76ersion: status 200, location none, final status 200
#   //version: status 307, location /version, final status 200
#   //%76ersion: status 307, location /%2576ersion, final status 404
#
# The script needs Go, curl and the loopback ports 23794 and 23804, and fails if the output changes.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
go mod init finding
go get -tool go.etcd.io/etcd/server/v3@v3.7.2
CGO_ENABLED=0 go build -trimpath -o etcd go.etcd.io/etcd/server/v3

url=http://127.0.0.1:23794
./etcd --data-dir data --listen-peer-urls http://127.0.0.1:23804 \
  --listen-client-urls "$url" --advertise-client-urls "$url" 2>log &
pid=$!
trap 'kill "$pid"; wait "$pid" || true; rm -rf "$work"' EXIT
for _ in $(seq 300); do
  curl -sf -o /dev/null "$url/readyz" && break
  sleep 0.1
done

output=$(for path in /%76ersion //version //%76ersion; do
  read -r status location < <(curl -s -o /dev/null -w '%{http_code} %header{location}\n' --path-as-is "$url$path")
  final=$(curl -s -o /dev/null -w '%{http_code}' --path-as-is --location "$url$path")
  echo "$path: status $status, location ${location:-none}, final status $final"
done)
echo "$output"
[ "$output" = "/%76ersion: status 200, location none, final status 200
//version: status 307, location /version, final status 200
//%76ersion: status 307, location /%2576ersion, final status 404" ]

#!/usr/bin/env bash
# etcd 3.7.5: a call of the Lock service that reaches its deadline while it waits removes its key only if authentication
# is disabled. With authentication, the key stays attached to its lease, even if the caller is root.
#
# Output seen:
#   keys of the contender's lease without authentication: 0
#   keys of the contender's lease with authentication: 1
#
# The script needs Go, curl, jq and the loopback ports 22792 and 22802, and fails if the output changes.
set -euo pipefail
work=$(mktemp -d)
pid=
trap '[ -z "$pid" ] || { kill "$pid"; wait "$pid" || true; }; rm -rf "$work"' EXIT
cd "$work"
go mod init finding
go get -tool go.etcd.io/etcd/server/v3@v3.7.5
CGO_ENABLED=0 go build -trimpath -o etcd go.etcd.io/etcd/server/v3

client=http://127.0.0.1:22792
./etcd --data-dir data --listen-peer-urls http://127.0.0.1:22802 \
  --listen-client-urls $client --advertise-client-urls $client 2>log &
pid=$!
for _ in $(seq 300); do
  grep -q 'serving client traffic' log && break
  sleep 0.1
done

token=
call() { curl --silent --fail --noproxy '*' --header "Authorization: $token" "$client/v3/$1" --data "$2" "${@:3}"; }
keys_after_timeout() { # LEASE
  call lease/grant "{\"ID\": $1, \"TTL\": 600}" >/dev/null
  if call lock/lock "{\"name\": \"bA==\", \"lease\": $1}" --header 'Grpc-Timeout: 2S'; then return 1; fi
  sleep 3
  call lease/timetolive "{\"ID\": $1, \"keys\": true}" | jq '.keys | length'
}

call lease/grant '{"ID": 1, "TTL": 600}' >/dev/null
call lock/lock '{"name": "bA==", "lease": 1}' >/dev/null
without=$(keys_after_timeout 2)
root='{"name": "root", "password": "example"}'
call auth/user/add "$root" >/dev/null
call auth/user/grant '{"user": "root", "role": "root"}' >/dev/null
call auth/enable '{}' >/dev/null
token=$(call auth/authenticate "$root" | jq --raw-output .token)
output="keys of the contender's lease without authentication: $without
keys of the contender's lease with authentication: $(keys_after_timeout 3)"

echo "$output"
[ "$output" = "keys of the contender's lease without authentication: 0
keys of the contender's lease with authentication: 1" ]

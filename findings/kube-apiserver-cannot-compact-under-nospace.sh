#!/usr/bin/env bash
# kube-apiserver 1.34.3 with etcd 3.6.16: the API server stops compacting while the NOSPACE alarm is active, although
# etcd accepts compactions then. It first writes the key compact_rev_key, which etcd rejects. A store that is full of
# old revisions therefore stays full until someone else compacts it.
#
# Output seen:
#   the API server compacts without the alarm: yes
#   the API server compacts with the alarm: no
#   its compactor logs "database space exceeded": yes
#   another client compacts with the alarm: yes
#
# The script needs Go, micromamba, OpenSSL, curl, jq and the loopback ports 23791, 23801 and 26443. It fails if the
# output changes.
set -euo pipefail
work=$(mktemp -d) pids=()
trap 'kill -9 "${pids[@]}" 2>/dev/null; wait 2>/dev/null; rm -rf "$work"' EXIT
cd "$work"
go mod init finding
go get -tool go.etcd.io/etcd/server/v3@v3.6.16
CGO_ENABLED=0 go build -trimpath -o etcd go.etcd.io/etcd/server/v3
micromamba create --quiet --yes --prefix "$work/kube" --channel conda-forge kubernetes-server=1.34.3
openssl genrsa -out accounts.key 2048

url=http://127.0.0.1:23791
./etcd --data-dir data --listen-peer-urls http://127.0.0.1:23801 \
  --listen-client-urls $url --advertise-client-urls $url 2>etcd.log &
pids+=($!)
kube/bin/kube-apiserver --etcd-servers $url --etcd-compaction-interval 1s --cert-dir certs \
  --bind-address 127.0.0.1 --advertise-address 127.0.0.1 --secure-port 26443 --endpoint-reconciler-type none \
  --service-account-issuer https://example.com --service-account-key-file accounts.key \
  --service-account-signing-key-file accounts.key --authorization-mode RBAC 2>apiserver.log &
pids+=($!)
curl -fsk --retry 120 --retry-delay 1 --retry-all-errors https://127.0.0.1:26443/readyz >/dev/null

call() { curl -fsS "$url/v3/$1" -d "$2"; }
compacted() { call maintenance/hashkv '{}' | jq -r .compact_revision; }
answer() { if "$@" >/dev/null; then echo yes; else echo no; fi; }
advances() {
  local before
  before=$(compacted)
  "$@"
  (($(compacted) > before))
}
{
  echo "the API server compacts without the alarm: $(answer advances sleep 10)"
  call maintenance/alarm '{"action":"ACTIVATE","alarm":"NOSPACE"}' >/dev/null
  sleep 3
  echo "the API server compacts with the alarm: $(answer advances sleep 10)"
  echo "its compactor logs \"database space exceeded\": $(answer grep 'compact.go.*space exceeded' apiserver.log)"
  revision=$(call maintenance/status '{}' | jq .header.revision)
  echo "another client compacts with the alarm: $(answer advances call kv/compaction "{\"revision\":$revision}")"
} | tee output
[ "$(sed 's/.*: //' output | xargs)" = "yes no yes yes" ]

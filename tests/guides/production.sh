#!/usr/bin/env bash
# Follows docs/guides/production.md, and checks that each step has the effect that the page promises.
#
#   KONTIKI_BIN=target/debug/kontiki tests/guides/production.sh
#
# It needs curl and OpenSSL 3. Every code block of the page must be used, and must print what the page shows.
source "$(dirname "$0")/lib.sh"
source "$root/tests/guides/production-cluster.sh"

fail() { echo "$1" >&2 && exit 1; }
has_backed_up() { kontiki history "$1" --from "$scratch/backups" | grep create; }
get() { curl --silent --show-error --fail --cacert "$ETCDCTL_CACERT" "$@"; }
get_as_root() { get --cert "$ETCDCTL_CERT" --key "$ETCDCTL_KEY" "$@"; }

create_cluster

echo '--- A client needs a certificate, and that certificate does not open the peer port.'
get_as_root https://10.0.0.1:2379/version && echo
! get https://10.0.0.1:2379/version || fail "the client port needs no certificate"
get --cert "$scratch/pki/m2.crt" --key "$scratch/pki/m2.key" https://10.0.0.1:2380/version && echo
! get_as_root https://10.0.0.1:2380/version || fail "the peer port accepts a client"

echo '--- The members have the retention and the quota.'
config=$(get_as_root https://10.0.0.1:2379/status/config)
grep -oF '"name":"auto-compaction-retention","value":"1h"' <<<"$config"
grep -oF '"name":"quota-backend-bytes","value":"8589934592"' <<<"$config"

echo '--- The backup saves a write, and Prometheus could scrape everything.'
mkdir "$scratch/backup"
block production KONTIKI_BACKUP_FLAGS | localize backup >"$scratch/backup/kontiki-backup"
follow backup production '--now kontiki-backup'
eventually kontiki put /app/key value
eventually has_backed_up /app/key
await_shown_output admin production 'backup verify'
await_shown_output admin production /metrics

echo '--- Members that have lost their data do not found an empty cluster.'
for member in "${members[@]}"; do
  end_process "$member" KILL
  rm -r "$scratch/$member/data"
done
for member in "${members[@]}"; do start_member "$member"; done
for member in "${members[@]}"; do
  ! wait "$(cat "$scratch/$member/pid")" || fail "$member has not failed"
  grep -F 'no cluster is founded' "$scratch/$member/log"
done

finish production

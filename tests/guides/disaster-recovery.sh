#!/usr/bin/env bash
# Causes a disaster for each route of docs/guides/disaster-recovery.md, and recovers with the guide's own commands.
#
#   KONTIKI_BIN=target/debug/kontiki tests/guides/disaster-recovery.sh
#
# The cluster is that of the production checklist, with TLS and authentication. The test needs OpenSSL 3, and the etcdctl
# that `tests/borrowed/get-etcd.sh etcd37` builds. Shell functions stand in for systemctl and rsync. Every code block of the
# guide must be run.
source "$(dirname "$0")/lib.sh"
source "$root/tests/guides/production-cluster.sh"
PATH=$root/tests/borrowed/bin/etcd37:$PATH
hosts=("${members[@]}")
read_page disaster-recovery

# `follow` has put the directory of the local host into both paths, also into the one that begins with `m1:`.
rsync() { [ "$host" = m1 ] || cp -a "${@/#"m1:$scratch/$host"/$scratch/m1}"; }
follow_guide() { follow "$1" disaster-recovery "${@:2}"; } # HOST TEXT [EDIT]

is_healthy() { kontiki status; }
shows_leader() { { kontiki status || true; } | grep -E '^m[0-9] .* leader '; }
has_keys() { [ "$(kontiki get /app/ --prefix --keys-only "${@:2}" | grep -c /app/)" = "$1" ]; }
write_keys() { for key in $(seq "$1" "$2"); do eventually kontiki put "/app/$key" "value $key" "${@:3}"; done; }
revision() { kontiki get /app/1 -w json "$@" | grep -oP '"revision":\s*"?\K\d+'; }
backup_has() { kontiki backup list --from "$scratch/backups" | grep " to $1 "; }

# The packaged unit would set the data directory. The second host has a separate WAL directory.
further_settings() { # HOST
  echo "ETCD_DATA_DIR=$scratch/$1/data"
  if [ "$1" = m2 ]; then echo "ETCD_WAL_DIR=$scratch/m2/wal"; fi
}

requires_a_role() {
  ETCDCTL_CERT=$scratch/pki/m1.crt ETCDCTL_KEY=$scratch/pki/m1.key kontiki get /app/1 2>"$scratch/denial" && return 1
  grep 'permission denied' "$scratch/denial"
}

wipe() { end_process "$1" KILL && rm -rf "${scratch:?}/$1"/{data,wal}; }

# The three steps of "Restore the cluster".
summarize() {
  local host
  rm -rf "${scratch:?}"/m?/recovery
  for host in "${hosts[@]}"; do follow_guide "$host" 'recover summarize'; done
}
plan() { follow_guide m1 'recover plan' "s#\$# --yes $*#"; }
plan_without_backup() { follow_guide m1 'recover plan' "s#$scratch/backups##; s#\$# --yes $*#"; }
restore() { # [CONDITION]
  local host
  for host in "${hosts[@]}"; do follow_guide "$host" 'recover restore'; done
  eventually "${1:-is_healthy}"
  eventually requires_a_role
}

plan_says() { grep -qE -- "$1" "$scratch/m1/output" || { echo "the plan does not say: $1" && false; }; }

# Checks that the restore of the plan on HOST fails with MESSAGE, and leaves the member's files as they are.
restore_is_refused() { # HOST MESSAGE
  local before output
  before=$(ls -A "$scratch/$1/data/member")
  if output=$(kontiki recover restore "$scratch/m1/recovery/plan" --env-file "$scratch/$1/kontiki" 2>&1); then
    echo "the restore was not refused: $output" && false
  fi
  grep -F -- "$2" <<<"$output"
  [ "$(ls -A "$scratch/$1/data/member")" = "$before" ]
}

# Overwrites one byte of the first occurrence of TEXT in FILE.
damage() { # FILE TEXT
  printf '#' | dd of="$1" bs=1 conv=notrunc status=none seek="$(grep -obaF -- "$2" "$1" | sed -n '1s/:.*//p')"
}

create_cluster
follow admin security 'etcdctl auth enable'
requires_a_role
follow_guide admin 'kontiki status'
"$KONTIKI_BIN" backup run --to "$scratch/backups" &>"$scratch/admin/log" &
echo $! >"$scratch/admin/pid"

echo '--- Keys are deleted by mistake.'
write_keys 1 10
kontiki del /app/ --prefix
kontiki put /app/1 newer
follow_guide admin 'kontiki undo' 's/$/ --yes/'
[ "$(kontiki get /app/1 --print-value-only)" = newer ]
has_keys 10

echo '--- One member loses its identity file, and had been started with only itself in its list.'
end_process m3 KILL
rm "$scratch/m3/data/member/identity"
echo ETCD_INITIAL_CLUSTER=m3=https://10.0.0.3:2380 >>"$scratch/m3/kontiki"
# The operator corrects the list, as the guide says.
eventually etcdctl member list
echo "ETCD_INITIAL_CLUSTER=$(awk -F ', ' '{ print $3 "=" $4 }' "$scratch/attempt" | paste -sd ,)" >>"$scratch/m3/kontiki"
follow_guide m3 before-repair
eventually has_keys 10 --endpoints=10.0.0.3:2379
eventually is_healthy
kontiki utl snapshot export "$scratch/m3/data.before-repair" "$scratch/m3/before-repair.db"
rm -r "$scratch/m3/data.before-repair"

echo '--- Only a lagging member and a current backup survive.'
eventually backup_has "$(revision)"
end_process m1 KILL
write_keys 11 20
earlier_revision=$(revision)
write_keys 21 30
eventually backup_has "$(revision)"
end_process admin KILL
wipe m2
wipe m3
summarize
plan
plan_says '^Recommended source: .*/backups#1'
plan_says 'Unknown: m2 '
new_cluster_flag=$(grep -oE -- '--new-cluster-id=\w+' "$scratch/m1/output")
restore
has_keys 30

echo '--- The cluster is restored again, to an earlier point of a backup that has seen the first restored cluster.'
"$KONTIKI_BIN" backup run --to "$scratch/backups" "$new_cluster_flag" &>"$scratch/admin/log" &
echo $! >"$scratch/admin/pid"
write_keys 31 32
seen_revision=$(revision)
eventually backup_has "$seen_revision"
end_process admin KILL
end_process m3 TERM
restore_is_refused m3 'has already been restored'
# Only the backup knows the revision of the wiped members.
for host in "${hosts[@]}"; do wipe "$host"; done
summarize
plan --to-revision "$earlier_revision"
restore
has_keys 20
[ "$(revision)" -gt "$seen_revision" ]

echo '--- Two wiped members have founded an empty cluster.'
write_keys 21 25
end_process m1 KILL
wipe m2
wipe m3
# These members lack the file and the setting that prevent this disaster.
rm "$scratch"/m[23]/no-new-cluster
sed -i /^ETCD_INITIAL_CLUSTER_STATE/d "$scratch"/m[23]/kontiki
for host in m2 m3; do start_member "$host"; done
eventually kontiki put /stray value --endpoints=10.0.0.2:2379
summarize
plan_without_backup '|| true'
[ ! -e "$scratch/m1/recovery/plan" ]
# The operator recognizes the founding by its keys.
founding=$(awk '/^Founding/ { id = $2 } /Prefix: +\/app\// { print id }' "$scratch/m1/output")
plan_without_backup --founding "${founding%:}"
plan_says 'The writes of founding .*1 key'
restore
has_keys 25

echo '--- Two members have lost their WAL.'
# The next disaster damages one of these values on each host.
for host in "${hosts[@]}"; do kontiki put "/app/$host" "marked value $host"; done
for host in "${hosts[@]}"; do eventually has_keys 28 --endpoints="10.0.0.${host#m}:2379"; done
for host in "${hosts[@]}"; do end_process "$host" KILL; done
rm -r "$scratch"/m1/data/member/log "$scratch"/m2/wal/*.walseg
summarize
plan_without_backup
plan_says '^Recommended source: m3'
# A plan is verified before the old data is touched.
cp "$scratch/m1/recovery/plan/snapshot.db" "$scratch/intact.db"
damage "$scratch/m1/recovery/plan/snapshot.db" 'marked value'
restore_is_refused m3 'snapshot.db is damaged'
mv "$scratch/intact.db" "$scratch/m1/recovery/plan/snapshot.db"
restore_is_refused m1 'the WAL is missing'
# The message names this command, which confirms the loss.
mkdir "$scratch/m1/data/member/before-restore.part"
restore
has_keys 28

echo '--- A wrong plan is restored on two hosts, which start. It is corrected before any write.'
summarize
plan --to-revision "$earlier_revision"
for host in m1 m2; do follow_guide "$host" 'recover restore'; done
eventually has_keys 20
seen_revision=$(revision)
for host in m1 m2; do end_process "$host" TERM; done
plan_without_backup --overwrite
restore
has_keys 28
[ "$(revision)" -gt "$seen_revision" ]

echo '--- Each member has a different damaged block.'
for host in "${hosts[@]}"; do
  end_process "$host" KILL
  damage "$(grep -lF 'marked value' "$scratch/$host"/data/member/history/*)" "marked value $host"
done
summarize
plan_without_backup
plan_says 'MISSING'
most_keys=$(awk '$NF == "damaged" { print $(NF - 1) }' "$scratch/m1/output" | sort -n | tail -n 1)
restore
has_keys "$most_keys"

echo '--- One host is absent during a restore, and returns later.'
end_process m3 KILL
hosts=(m1 m2)
summarize
plan_without_backup
restore shows_leader
eventually has_keys "$most_keys"
if is_healthy; then echo "the guide says that this cluster is not reported as healthy" && false; fi
follow_guide m3 before-repair
eventually has_keys "$most_keys" --endpoints=10.0.0.3:2379
eventually is_healthy

echo '--- One host is gone, and a first plan has been written without the summaries.'
end_process m3 KILL
export ETCDCTL_ENDPOINTS=https://10.0.0.1:2379,https://10.0.0.2:2379
summarize
kontiki recover plan "$scratch/backups" --to-revision "$earlier_revision" --out "$scratch/m1/recovery/plan" --yes >/dev/null
restore_is_refused m1 'has a write at revision'
plan_without_backup --gone m3 --overwrite
plan_says 'Unknown: m3 has no summary'
restore
has_keys "$most_keys"
# The data from before each restore is still there.
kontiki utl verify "$scratch/m1/data/member/before-restore.1" 2>&1 | grep -E '^Keys: +25$'

finish disaster-recovery

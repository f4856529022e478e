#!/usr/bin/env bash
# Follows docs/guides/backup-restore.md, and the remedy that `kontiki undo` prints for a lack of space.
#
#   KONTIKI_BIN=target/debug/kontiki tests/guides/backup-restore.sh
#
# The cluster is that of the production checklist, with TLS and authentication. The test needs age, jq, OpenSSL 3, and the
# etcdctl that `tests/borrowed/get-etcd.sh etcd37` builds. Every code block of the guide must be run.
source "$(dirname "$0")/lib.sh"
source "$root/tests/guides/production-cluster.sh"
PATH=$root/tests/borrowed/bin/etcd37:$PATH
read_page backup-restore

follow_guide() { follow "$1" backup-restore "${@:2}"; } # HOST TEXT [EDIT]
undo() { follow_guide admin 'undo --prefix' "s#\$# --yes $*#"; } # FLAGS...
undo_fails_with() { undo '2>\&1 || echo "status $?"' && grep -qx 'status 1' output && grep -qF "$1" output; } # MESSAGE
# An edit for the blocks that run the backup in the foreground.
# shellcheck disable=SC2016 # The block expands the variables.
in_background='s#^kontiki \(backup run.*\)#"$KONTIKI_BIN" \1 ${flags:-} \&>>log \& echo $! >pid#'

revision() { etcdctl get /app/1 -w json | jq .header.revision; }
backup_is_current() { kontiki backup list --from "$scratch/backups" | grep " to $(revision) "; }
write_keys() { for key in $(seq 10); do etcdctl put "/app/$key" <<<"$1" >/dev/null; done; } # VALUE
has_keys() { [ "$(etcdctl get /app/ --prefix --print-value-only | grep -cxFf <(echo "$1"))" = 10 ]; } # VALUE
compact() { etcdctl put /other value && eventually backup_is_current && etcdctl compaction "$(revision)"; }

# The packaged unit would set the data directory. The quota is small, so that the test can reach it.
further_settings() { printf '%s\n' "ETCD_DATA_DIR=$scratch/$1/data" ETCD_QUOTA_BACKEND_BYTES=16777216; }

create_cluster
follow admin security 'etcdctl auth enable'
mkdir "$scratch/backup"

echo '--- The backup runs as a command, and then as a service.'
# No text selects the first block, because another block contains all of it.
first_block=$scratch/blocks/backup-restore/1.in
(cd "$scratch/backup" && eval "$(localize backup <"$first_block" | sed "$in_background")" && touch "$first_block.used")
write_keys first
eventually backup_is_current
end_process backup TERM
{
  block backup-restore KONTIKI_BACKUP_FLAGS
  block production KONTIKI_BACKUP_FLAGS | grep /etc/kontiki
} | localize backup >"$scratch/backup/kontiki-backup"
follow_guide backup 'install -d' "s/ -o kontiki -g kontiki//; s#/etc/systemd#$scratch/backup#; /daemon-reload/d"
follow_guide backup '--now kontiki-backup'
write_keys second
eventually backup_is_current
follow_guide admin 'backup list'
prints_shown_output admin backup-restore '--endpoints'

echo '--- A user without the root role undoes a deletion from the history.'
etcdctl del /app/ --prefix
undo --user alice:example-password
has_keys second

echo '--- The deletion has been compacted, and the keys come from a snapshot or from the backup.'
write_keys third
etcdctl del /app/ --prefix
deletion=$(revision)
follow_guide admin 'snapshot save'
kontiki utl verify backup.db
compact
undo_fails_with 'need --from'
undo --from backup.db --deleted-at "$deletion"
has_keys third
write_keys fourth
etcdctl del /app/ --prefix
deletion=$(revision)
compact
undo --from "$scratch/backups" --deleted-at "$deletion"
has_keys fourth

echo '--- Overwritten values come back.'
good_revision=$(revision)
write_keys wrong
undo --to-revision "$good_revision"
has_keys fourth

echo '--- A namespace comes back as it was before its deletion began.'
objects=(/registry/namespaces/shop /registry/persistentvolumeclaims/shop/data)
declare -A kinds=([${objects[0]}]=Namespace [${objects[1]}]=PersistentVolumeClaim)
object() { echo '{"kind":"'"${kinds[$1]}"'","apiVersion":"v1","metadata":{"uid":"1"'"${2:-}"'}}'; } # KEY [METADATA]
for key in "${objects[@]}"; do etcdctl put "$key" "$(object "$key")"; done
for key in "${objects[@]}"; do etcdctl put "$key" "$(object "$key" ',"deletionTimestamp":"2026-03-01T14:30:00Z"')"; done
etcdctl del /registry/ --prefix
compact
follow_guide admin --kubernetes-namespace 's/$/ --yes/'
for key in "${objects[@]}"; do [ "$(etcdctl get "$key" --print-value-only)" = "$(object "$key")" ]; done

echo '--- The deleted keys do not fit a second time, and the cluster has raised the NOSPACE alarm.'
large=$(head -c 700000 /dev/urandom | base64 -w 0)
write_keys "$large"
etcdctl del /app/ --prefix
while etcdctl put filler <<<"$large" &>/dev/null; do :; done
eventually bash -c 'etcdctl alarm list | grep NOSPACE'
eventually backup_is_current
undo_fails_with 'These commands save the history first'
mv output advice
eval "$(grep -E '^  (\(export|etcdctl) ' advice)"
undo "$(grep -oP 'repeat this command with \K--from \S+\.db' advice)"
has_keys "$large"
write_keys fifth

echo '--- The cluster is restored from a point in time, which has been saved as a snapshot file.'
eventually backup_is_current
point=$(date -u +%FT%T.%3NZ)
write_keys wrong
eventually backup_is_current
end_process backup TERM
follow_guide m1 --snapshot-file "s/--to-time [^ ]*/--to-time $point/"
for member in "${members[@]}"; do
  end_process "$member" TERM
  kontiki recover summarize --env-file "$scratch/$member/kontiki" --out recovery
done
kontiki recover plan recovery/*.summary before.db --source before.db --out recovery/plan --yes | tee plan.log
follow_guide m2 'snapshot export'
kontiki utl verify exported.db
for member in "${members[@]}"; do
  kontiki recover restore "$scratch/m1/recovery/plan" --env-file "$scratch/$member/kontiki"
  start_member "$member"
done
eventually has_keys fifth

echo '--- The backup continues with an encrypted chain, and the old chain is removed.'
flags=$(grep -oE -- '--new-cluster-id=\w+' "$scratch/m1/plan.log")
follow_guide backup age-keygen "$in_background"
eventually backup_is_current
follow_guide backup '--identity backup.key'
kontiki backup verify --from "$scratch/backups" --identity backup.key --endpoints 10.0.0.1:2379
follow_guide backup 'backup remove' 's/--chain N/--chain 1 --yes/'
etcdctl del /app/ --prefix
eventually backup_is_current
undo --from "$scratch/backups" --identity "$scratch/backup/backup.key"
has_keys fifth

finish backup-restore

#!/usr/bin/env bash
# Provokes each message of `kontiki recover` that advises replacing or moving something, follows it, and checks that the
# newest keys can still be restored.
#
#   KONTIKI_BIN=target/debug/kontiki tests/guides/recovery-advice.sh
#
# It needs the etcdctl that `tests/borrowed/get-etcd.sh etcd37` builds. Each case begins with a copy of a stopped member
# that has a separate WAL directory and five keys, and of the snapshot file nightly.db, which has only two of them.
source "$(dirname "$0")/lib.sh"
PATH=$root/tests/borrowed/bin/etcd37:$PATH
# The space checks that the printed commands are quoted.
host="the host"
home=$scratch/$host
all_settings=(--name=m1 "--data-dir=$home/data" "--wal-dir=$home/wal")

start() {
  "$KONTIKI_BIN" "${all_settings[@]}" --heartbeat-interval=10 --election-timeout=100 --unsafe-no-fsync &>>"$home/log" &
  echo $! >"$home/pid"
  eventually kontiki get /app/1
}
stop() { end_process "$host" TERM; }

recover() { kontiki recover "$@" 2>&1 | tee "$scratch/output"; }
summarize() { recover summarize --out recovery "$@" -- "${settings[@]}"; }
plan() { recover plan recovery/m1.summary --out plan --yes "$@"; }
restore() { recover restore "${1:-plan}" -- "${settings[@]}"; }
restore_nightly() { plan nightly.db --source nightly.db "$@" && restore; }

fails() { if "$@"; then echo "this has not failed: $*" && false; fi; }
says() { grep -qE -- "$1" "$scratch/output" || { echo "the output does not say: $1" && false; }; }
never_says() { fails grep -E -- "$1" "$scratch/output"; }

# Prints the first indented line that begins with COMMAND, after the first line that matches PATTERN.
printed() { sed -En "\#$1#,\$ s#^ +($2)#\1#p" "$scratch/output" | sed -n 1p | grep .; } # PATTERN COMMAND
run_printed() { local command && command=$(printed "$@") && eval "$command"; }

# Restores the data that the last command has listed in the line that matches PATTERN, with the printed arguments.
restore_listed() { # PATTERN
  local arguments
  arguments=$(printed "$1" "'.* --source")
  eval "plan --overwrite $arguments"
  restore
}

has_all_keys() {
  start
  [ "$(kontiki get /app/ --prefix --keys-only | grep -c /app/)" = 5 ]
  stop
}

unwritten_member_accepts_each_corrected_plan() {
  summarize
  restore_nightly
  says 'before-restore.1 has 5 keys at revision 6 '
  start
  etcdctl lease grant 600
  etcdctl role add reader
  stop
  fails restore
  says 'has already been restored .* write a new plan'
  fails plan
  says 'Add --overwrite to replace that plan'
  restore_nightly --overwrite
  never_says 'restart them'
  # This plan cannot know the revision of the earlier ones.
  plan --out third
  restore third
  says 'restart them'
  has_all_keys
}

restored_writes_that_a_plan_lacks_are_refused() {
  recover plan nightly.db --out old --yes
  summarize
  plan
  restore
  fails restore old
  says 'has a write at revision 6, but the sources of the plan end at 3'
  has_all_keys
}

new_summary_keeps_the_earlier_export() {
  summarize
  restore_nightly
  start
  kontiki put /stray value
  kontiki del /stray
  etcdctl compact 2000000002 --physical
  stop
  plan --overwrite
  fails restore
  says 'has a write at revision 2000000002.* Summarize every member again with --overwrite'
  fails summarize
  says 'Add --overwrite to summarize the member again'
  summarize --overwrite
  summarize --overwrite
  says 'm1.earlier-1.db has 5 keys at revision 6 '
  never_says earlier-2
  plan --overwrite
  never_says 'loses nothing'
  says 'Any writes that only .*before-restore.1 '
  restore_listed 'earlier-1.db has'
  has_all_keys
}

printed_command_exports_the_member_that_was_set_aside() {
  # The first restore finds only a member, so the later numbers of the members and of their WALs differ.
  summarize
  rm wal/*
  mkdir data/member/before-restore.part
  plan
  restore
  restore_nightly --overwrite
  rm -r recovery
  summarize
  plan --overwrite
  never_says 'loses nothing'
  run_printed 'before-restore.1 has' kontiki || [ $? = 3 ]
  run_printed 'before-restore.2 has 5 keys' kontiki
  restore_listed 'before-restore.2 has'
  has_all_keys
}

earlier_export_keeps_its_list_of_losses() {
  summarize
  echo 'A key is lost.' >recovery/m1.db.lost
  restore_nightly
  summarize --overwrite
  says 'm1.earlier-1.db has 5 keys .* incomplete'
  grep 'A key is lost' recovery/m1.earlier-1.db.lost
  [ ! -e recovery/m1.db.lost ]
}

older_of_two_summaries_stays_a_source() {
  summarize --out first
  recover plan first/m1.summary nightly.db --source nightly.db --out plan --yes
  restore
  summarize
  fails plan first/m1.summary --overwrite --source m1
  says 'name its export m1.db in place of that summary'
  fails plan first/m1.db --overwrite
  plan first/m1.db --overwrite --founding "$(awk '$1 == "first/m1.db" { print $2 }' "$scratch/output")"
  restore
  has_all_keys
}

forgotten_wal_directory_is_named_and_harmless() { # [PLAN FLAGS...]
  settings=("${all_settings[@]:0:2}")
  summarize
  says 'WAL of m1 is missing.* settings may be wrong.* again with --overwrite'
  never_says 'damaged|no data'
  plan nightly.db "$@"
  says '^m1 .* WAL missing'
  says 'settings may be wrong'
  never_says 'damaged|no data'
  fails restore
  says 'WAL is missing.* settings may be wrong'
  [ ! -e data/member/before-restore.1 ]
  for command in 'verify data' 'snapshot export --accept-data-loss data out.db'; do
    # shellcheck disable=SC2086
    fails kontiki utl $command &>"$scratch/output"
    says 'its WAL was not found.* set --wal-dir'
  done
  settings=("${all_settings[@]}")
  summarize --overwrite
  plan --overwrite
  restore
  has_all_keys
}

forgotten_wal_directory_is_named_before_the_first_checkpoint() {
  rm -r data wal
  start
  for key in 1 2 3 4 5; do kontiki put "/app/$key" new; done
  end_process "$host" KILL
  forgotten_wal_directory_is_named_and_harmless --source nightly.db
}

empty_mount_point_of_the_wal_is_named_and_harmless() {
  mv wal unmounted
  mkdir wal
  summarize
  says 'WAL of m1 is missing.* volume is mounted'
  plan
  never_says damaged
  fails restore
  mv -T unmounted wal
  summarize --overwrite
  plan --overwrite
  restore
  has_all_keys
}

loss_of_the_wal_directory_is_confirmed_as_printed() {
  rm -r wal
  summarize
  plan
  fails restore
  run_printed 'Only if the WAL is lost' mkdir
  restore
  has_all_keys
}

unmounted_volume_costs_neither_the_wal_nor_the_export() {
  summarize
  mv data unmounted
  summarize --overwrite
  says 'mount it, and run this command again with --overwrite'
  says 'm1.earlier-1.db has 5 keys'
  never_says 'discard|rm |away'
  mv unmounted data
  summarize --overwrite
  plan
  restore
  has_all_keys
}

inaccessible_member_does_not_pass_for_lost() {
  mv data/member unmounted
  ln -s ../volume data/member
  fails summarize
  says 'mount or create its target'
  mv unmounted volume
  chmod 0 volume/identity wal/*.walseg
  fails unshare --map-user=65534 "$KONTIKI_BIN" recover summarize --out recovery -- "${settings[@]}" &>"$scratch/output"
  says 'identity: Permission denied'
  never_says away
  chmod 600 volume/identity wal/*.walseg
  summarize
  plan
  restore
  has_all_keys
}

unexpected_snapshot_is_renamed_before_it_is_replaced() {
  summarize
  mv recovery/m1.db on-its-host.db
  cp nightly.db recovery/m1.db
  fails plan
  says 'rename it, and then copy or write both files again'
  mv recovery/m1.db renamed.db
  cp on-its-host.db recovery/m1.db
  plan
  restore
  has_all_keys
}

member_outside_the_plan_is_summarized() {
  recover summarize --out other -- --name=m2 "--data-dir=$home/other-data"
  recover plan other/m2.summary nightly.db --out plan --yes
  fails restore
  says 'the plan has no member m1.* summarize it, and write a new plan'
  summarize
  plan --overwrite
  restore
  has_all_keys
}

unreadable_member_is_set_aside_unread() {
  recover plan nightly.db --out plan --yes
  mv data/member/index.db index.db
  mkdir data/member/index.db
  fails restore
  run_printed 'cannot find the revision' mkdir
  restore
  rmdir data/member/before-restore.1/member/index.db
  mv index.db data/member/before-restore.1/member/index.db
  summarize
  run_printed 'before-restore.1 has 5 keys' kontiki
  restore_listed 'before-restore.1 has'
  has_all_keys
}

unfinished_restore_keeps_the_old_data_in_view() {
  summarize
  plan nightly.db --source nightly.db
  # This file keeps the WAL from moving after the member has moved.
  mount --bind /dev/null "$(echo wal/*.stamp)"
  fails restore
  says 'The restore is unfinished.* Do not delete or move'
  umount wal/*.stamp
  fails summarize --overwrite
  says 'Run that restore again'
  restore
  run_printed 'before-restore.1 has 5 keys' kontiki
  restore_listed 'before-restore.1 has'
  has_all_keys
}

# The guide gives this advice.
copy_of_the_exports_replaces_the_deleted_old_data() {
  summarize
  restore_nightly
  cp -a recovery copy
  rm -r recovery data/member/before-restore.1 wal/before-restore.1
  recover plan copy/m1.summary --out plan --overwrite --yes
  restore
  has_all_keys
}

mkdir "$home"
cd "$home"
start
for key in 1 2; do kontiki put "/app/$key" old; done
etcdctl snapshot save nightly.db
for key in 3 4 5; do kontiki put "/app/$key" new; done
stop
mv "$home" "$scratch/original"

for case in \
  unwritten_member_accepts_each_corrected_plan \
  restored_writes_that_a_plan_lacks_are_refused \
  new_summary_keeps_the_earlier_export \
  printed_command_exports_the_member_that_was_set_aside \
  earlier_export_keeps_its_list_of_losses \
  older_of_two_summaries_stays_a_source \
  forgotten_wal_directory_is_named_and_harmless \
  forgotten_wal_directory_is_named_before_the_first_checkpoint \
  empty_mount_point_of_the_wal_is_named_and_harmless \
  loss_of_the_wal_directory_is_confirmed_as_printed \
  unmounted_volume_costs_neither_the_wal_nor_the_export \
  inaccessible_member_does_not_pass_for_lost \
  unexpected_snapshot_is_renamed_before_it_is_replaced \
  member_outside_the_plan_is_summarized \
  unreadable_member_is_set_aside_unread \
  unfinished_restore_keeps_the_old_data_in_view \
  copy_of_the_exports_replaces_the_deleted_old_data; do
  echo "--- $case"
  settings=("${all_settings[@]}")
  rm -rf "$home"
  cp -a "$scratch/original" "$home"
  cd "$home"
  "$case"
done
echo 'The advice of `kontiki recover` keeps the newest keys.'

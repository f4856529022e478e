#!/usr/bin/env bash
# Checks shortcuts.pml exhaustively in several small configurations, and checks that each of its deliberate bugs is
# detected. It needs Spin (the Debian package `spin`), a C compiler and up to 4 GB of memory.
set -euo pipefail
model=$(realpath "$(dirname "$0")/shortcuts.pml")
command -v spin >/dev/null || { echo "run.sh needs Spin (https://spinroot.com)" >&2; exit 1; }
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"

# Each set of voters has one bit for each member.
parameters=(MEMBERS TERMS ENTRIES CHANGES LOSSES VOTERS0 VOTERS1 VOTERS2)
declare -A configurations=(
  [three-terms]="3 3 2 0 0 7 7 7"
  [data-loss]="3 2 2 0 1 7 7 7"
  [removal-and-loss]="3 2 2 1 1 7 3 3"
  [fourth-voter]="4 2 2 1 0 7 15 15"
  [two-removals]="3 2 3 2 0 7 5 4"
)

check() { # CONFIGURATION BUG
  local values defines=() i verdict
  read -ra values <<<"${configurations[$1]}"
  for i in "${!parameters[@]}"; do defines+=("-D${parameters[i]}=${values[i]}"); done
  spin "${defines[@]}" "-DBUG=$2" -a "$model"
  cc -O2 -w -DSAFETY -DNOFAIR -DNOREDUCE -DMEMLIM=4096 -o pan pan.c
  ./pan -m100000 -w24 -n >output
  if grep -q 'assertion violated' output; then
    verdict=violated
  elif grep -q 'errors: 0' output && ! grep -qE 'not completed|depth too small' output; then
    verdict=holds
  else
    verdict=incomplete
  fi
  echo "$1, bug $2: $verdict after $(awk '/states, stored/ { print $1 }' output) states"
  [ "$verdict" = "$([ "$2" = NONE ] && echo holds || echo violated)" ] || { cat output; exit 1; }
}

check three-terms ANNOUNCE_UNWRITTEN
check three-terms KEEP_ANNOUNCEMENT
check three-terms COMMIT_OLDER_TERM
check fourth-voter COMMIT_IN_MINORITY
check two-removals COMMIT_DURING_CHANGE
check data-loss COMMIT_WHILE_RECOVERING
check three-terms READ_BELOW_ANNOUNCEMENT
check fourth-voter READ_IN_MINORITY
check three-terms REQUEST_AS_ECHO
for configuration in three-terms data-loss removal-and-loss fourth-voter two-removals; do
  check "$configuration" NONE
done

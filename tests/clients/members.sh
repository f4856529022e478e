#!/usr/bin/env bash
# Runs etcdctl's cluster commands against two three-member clusters, and compares their output and exit codes.
#
#   members.sh REFERENCE SUBJECT ETCDCTL [--perf]
#
# REFERENCE and SUBJECT are server programs, called the two sides below. IDs, ports and the leader's identity
# are masked. Lines are sorted, because members are listed in the order of their IDs. --perf also runs
# `etcdctl check perf` against the subject, which takes a minute.
set -euo pipefail
reference=${1:?usage: members.sh REFERENCE SUBJECT ETCDCTL} subject=${2:?} etcdctl=${3:?} perf=${4:-}
root=$(cd "$(dirname "$0")/../.." && pwd)
mkdir -p "$root/target/tmp"
scratch=$(mktemp -d "$root/target/tmp/members.XXXXXX")
# With mutual TLS, run.sh sets this variable, and those that name the certificates.
scheme=${SCHEME:-http}
ready_timeout_s=60
# pid, client and peer are keyed by side and member, for example "subject m1".
declare -A pid client peer program=([reference]=$reference [subject]=$subject)
finish() {
  for process in "${pid[@]}"; do kill -9 "$process" 2>/dev/null || true; wait "$process" 2>/dev/null || true; done
  rm -rf "$scratch"
}
trap finish EXIT

# shellcheck source=tests/clients/ports.sh
source "$root/tests/clients/ports.sh"

assign_ports() { # SIDE MEMBER
  advance_port && client["$1 $2"]=127.0.0.1:$port
  advance_port && peer["$1 $2"]=$scheme://127.0.0.1:$port
}

initial() { # SIDE MEMBER...: prints the value of --initial-cluster
  local side=$1 member list=()
  for member in "${@:2}"; do list+=("$member=${peer["$side $member"]}"); done
  (IFS=,; echo "${list[*]}")
}

launch() { # SIDE MEMBER STATE INITIAL
  local url="$scheme://${client["$1 $2"]}"
  "${program[$1]}" --name="$2" --data-dir="$scratch/$1-$2" --listen-client-urls="$url" --advertise-client-urls="$url" \
    --listen-peer-urls="${peer["$1 $2"]}" --initial-advertise-peer-urls="${peer["$1 $2"]}" \
    --initial-cluster="$4" --initial-cluster-state="$3" >"$scratch/$1-$2.log" 2>&1 &
  pid["$1 $2"]=$!
}

# etcd serves requests before it has raised its storage version to its own, and `endpoint status` prints both.
has_own_storage_version() { # SIDE MEMBER
  local version storage_version
  IFS=', ' read -r _ _ version storage_version _ < <("$etcdctl" --endpoints="${client["$1 $2"]}" endpoint status) &&
    [ "$storage_version" = "${version%.*}.0" ]
}

wait_ready() { # SIDE MEMBER
  for _ in $(seq $((ready_timeout_s * 10))); do
    grep -qs 'ready to serve client requests' "$scratch/$1-$2.log" && has_own_storage_version "$1" "$2" && return
    kill -0 "${pid["$1 $2"]}" 2>/dev/null || break
    sleep 0.1
  done
  echo "$1: $2 did not become ready:" >&2
  tail -n 5 "$scratch/$1-$2.log" >&2
  return 1
}

ctl() { # SIDE ARGUMENT...: runs etcdctl against member m1
  "$etcdctl" --endpoints="${client["$1 m1"]}" --command-timeout=20s "${@:2}"
}

id() { # SIDE MEMBER: prints its ID, found by peer URL because a member that has never run has no name
  ctl "$1" member list | awk -F ', ' -v url="${peer["$1 $2"]}" '$4 == url { print $1 }'
}

leader() { # SIDE: prints the name of the leader
  ctl "$1" endpoint status --cluster -w json | grep -oE '"(member_id|leader)":[0-9]+|"Endpoint":"[^"]*"' >"$scratch/status"
  local endpoint='' member='' key value
  while IFS=: read -r key value; do
    case $key in
      '"Endpoint"') endpoint=${value//\"/} ;;
      '"member_id"') member=$value ;;
      '"leader"') if [ "$value" = "$member" ]; then break; fi ;;
    esac
  done <"$scratch/status"
  for key in "${!client[@]}"; do
    if [ "${key% *}" = "$1" ] && [ "$scheme://${client[$key]}" = "$endpoint" ]; then echo "${key#* }"; fi
  done
}

mask() { # SIDE: masks stdin; spaces before an ID are dropped, because short IDs are padded
  local script=() key
  for key in "${!client[@]}"; do
    if [ "${key% *}" = "$1" ]; then
      script+=(-e "s#($scheme://)?${client[$key]}#CLIENT-${key#* }#g" -e "s#${peer[$key]}#PEER-${key#* }#g")
    fi
  done
  sed -E "${script[@]}" -e 's/ *\b[0-9a-f]{13,16}\b/ HEX/g' -e 's/took( = | |":")[0-9.]+(µs|ms|s)/took\1T/g' \
    -e 's/[0-9.]+ [kMG]?B/SIZE/g' -e 's/\b[0-9]+%/N%/g' -e '/^ETCD_INITIAL_CLUSTER=/s/[",]/\n/g' -e 's/\b(true|false), (true|false), [0-9]+, [0-9]+, [0-9]+,/LEADS, \2, N, N, N,/' \
    -e '/"ts":|"logger":/d' | sort
}

run() { # SIDE ARGUMENT...: replaces ID:m2 with that member's ID, and PEER:m2 with its peer URL
  local side=$1 arguments=() argument code=0
  for argument in "${@:2}"; do
    case $argument in
      ID:*) argument=$(id "$side" "${argument#ID:}") ;;
      *PEER:*) argument=${argument%PEER:*}${peer["$side ${argument#*PEER:}"]} ;;
    esac
    arguments+=("$argument")
  done
  ctl "$side" "${arguments[@]}" 2>&1 | mask "$side" || code=${PIPESTATUS[0]}
  echo "exit $code"
}

count=0 differences=0
compare() { # ARGUMENT...
  local expected found
  expected=$(run reference "$@") found=$(run subject "$@")
  count=$((count + 1))
  if [ "$expected" != "$found" ]; then
    differences=$((differences + 1))
    echo "DIFFERENCE etcdctl $*"
    diff <(echo "$expected") <(echo "$found") || true
  fi
}

both() { # FUNCTION ARGUMENT...: calls the function for each side
  "$1" reference "${@:2}"
  "$1" subject "${@:2}"
}

start_cluster() { # SIDE
  local member
  for member in m1 m2 m3 m4; do assign_ports "$1" $member; done
  for member in m1 m2 m3; do launch "$1" $member new "$(initial "$1" m1 m2 m3)"; done
  for member in m1 m2 m3; do wait_ready "$1" $member; done
}

transfer_leadership() { # SIDE: transfers leadership to the next member and checks the result
  local from to
  from=$(leader "$1")
  to=m$((${from#m} % 3 + 1))
  "$etcdctl" --endpoints="${client["$1 $from"]}" move-leader "$(id "$1" "$to")" | sed -E 's/[0-9a-f]{13,16}/HEX/g'
  [ "$(leader "$1")" = "$to" ] || echo "$1: $to did not become the leader"
}

join() { # SIDE MEMBER OTHER...
  launch "$1" "$2" existing "$(initial "$@")"
  wait_ready "$1" "$2"
}

# etcd accepts a membership change only after all members have been connected for five seconds.
wait_until_healthy() { sleep 6; }

both start_cluster
compare member list
compare member list -w table
compare endpoint health --cluster
compare endpoint status --cluster
compare put k v
compare endpoint hashkv --cluster
wait_until_healthy
both transfer_leadership >"$scratch/moved"
[ "$(sort -u "$scratch/moved" | wc -l)" = 1 ] || { cat "$scratch/moved"; differences=$((differences + 1)); }
# The new leader may change the membership immediately.
compare member remove 1234
compare member promote 1234
compare member add m4 --learner --peer-urls=PEER:m4
# Within the same second, the new member would get the same ID, and that error would be reported first.
sleep 1
compare member add m4 --learner --peer-urls=PEER:m4
compare member list
compare member promote ID:m4
both join m4 m1 m2 m3
wait_until_healthy
compare endpoint status --cluster
compare member promote ID:m4
compare member promote ID:m4
compare member list
compare get k
wait_until_healthy
compare member update ID:m4 --peer-urls=PEER:m4
compare member remove ID:m4
compare member list
compare endpoint health --cluster
if [ "$perf" = --perf ]; then
  ctl subject check perf
fi
echo "etcdctl: $count cluster commands, $differences differences"
[ "$differences" = 0 ]

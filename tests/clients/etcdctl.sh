#!/usr/bin/env bash
# Runs the same etcdctl commands against two empty servers, and compares their output and exit codes.
#
#   etcdctl.sh REFERENCE_HOST:PORT SUBJECT_HOST:PORT ETCDCTL
#
# Values that each server chooses for itself (IDs, terms, sizes, addresses) are masked. Three placeholders in
# the arguments are replaced for each server: LEASE with the lease from the last `grant`, LEARNER with the
# member that has been added but not started, and OWN with the server's own member ID.
set -euo pipefail
reference=${1:?usage: etcdctl.sh REFERENCE SUBJECT ETCDCTL} subject=${2:?} etcdctl=${3:?}

mask() { # ENDPOINT
  # IDs are sometimes shorter, which changes the width of tables, so collapse borders and runs of spaces.
  sed -E -e 's/─+/─/g' -e 's/-{3,}/---/g' -e 's/ +/ /g' -e "s#(https?://)?${1//./\\.}#ENDPOINT#g" -e 's#https?://127\.0\.0\.1:[0-9]+#URL#g' \
    -e 's/"(cluster_id|member_id|raft_term|leader|raftIndex|raftTerm|raftAppliedIndex|dbSize|dbSizeInUse|ID|memberID)":[0-9]+/"\1":N/g' \
    -e 's/"(ClusterID|MemberID|RaftTerm|Leader|RaftIndex|RaftAppliedIndex|DBSize|DBSizeInUse|DBSizeQuota|ID)" : [0-9]+/"\1" : N/g' \
    -e 's/\b[0-9a-f]{13,16}\b/HEX/g' -e 's/memberID:[0-9]+/memberID:N/g' \
    -e 's/"(id|lease|Lease)"( ?):( ?)[1-9][0-9]+/"\1"\2:\3N/g' -e 's/\b99[0-9]{2}(s?)\b/99NN\1/g' \
    -e 's/took( = | |":")[0-9.]+(µs|ms|s)/took\1T/g' -e 's/[0-9.]+ [kMG]?B/SIZE/g' -e '/"ts":|"logger":/d'
}

declare -A lease=([$reference]='' [$subject]='') learner=([$reference]='' [$subject]='') own=([$reference]='' [$subject]='')

run() { # ENDPOINT ARGUMENT...: prints the masked stdout and stderr, and the exit code
  local endpoint=$1 code=0
  shift
  set -- "${@//LEASE/${lease[$endpoint]}}"
  set -- "${@//LEARNER/${learner[$endpoint]}}"
  "$etcdctl" --endpoints="$endpoint" --dial-timeout=10s --command-timeout=10s "${@//OWN/${own[$endpoint]}}" </dev/stdin 2>&1 |
    mask "$endpoint" || code=${PIPESTATUS[0]}
  echo "exit $code"
}

# Prints the first LINES lines of a command that runs until it is interrupted.
first_lines() { # ENDPOINT LINES ARGUMENT...
  local endpoint=$1 lines=$2 output command
  shift 2
  exec {output}< <(exec timeout 10 "$etcdctl" --endpoints="$endpoint" --dial-timeout=10s "${@//LEASE/${lease[$endpoint]}}" 2>&1)
  command=$!
  head -n "$lines" <&"$output" | mask "$endpoint"
  # SIGTERM lets etcdctl exit cleanly and release what it holds, such as the leadership of an election.
  kill "$command" 2>/dev/null || true
  cat <&"$output" >/dev/null
  exec {output}<&-
}

count=0 differences=0
compare() { # EXPECTED FOUND ARGUMENT...
  local expected=$1 found=$2
  shift 2
  count=$((count + 1))
  if [ "$expected" != "$found" ]; then
    differences=$((differences + 1))
    echo "DIFFERENCE etcdctl $*"
    diff <(echo "$expected") <(echo "$found") || true
  fi
}

cmd_with_stdin() { # ARGUMENT...: compares one command, passing this function's stdin to both runs
  local input
  input=$(cat)
  compare "$(run "$reference" "$@" <<<"$input")" "$(run "$subject" "$@" <<<"$input")" "$@"
}
cmd() { cmd_with_stdin "$@" </dev/null; }

# Member lists are sorted by ID, and each server chooses its own IDs, so they are compared as sorted words.
sorted_words() { # ENDPOINT ARGUMENT...
  run "$@" </dev/null | tr ',"' '\n\n' | sort
}
cmd_unordered() { # ARGUMENT...
  compare "$(sorted_words "$reference" "$@")" "$(sorted_words "$subject" "$@")" "$@"
}

cmd_first_lines() { # LINES ARGUMENT...
  compare "$(first_lines "$reference" "$@")" "$(first_lines "$subject" "$@")" "${@:2}"
}

grant() { # TTL: grants a lease on each server and sets the LEASE placeholder
  local endpoint text
  for endpoint in "$reference" "$subject"; do
    text=$("$etcdctl" --endpoints="$endpoint" lease grant "$1")
    lease[$endpoint]=$(cut -d ' ' -f 2 <<<"$text")
  done
}

find_member_ids() { # sets the OWN and LEARNER placeholders from each server's member list
  local endpoint list
  for endpoint in "$reference" "$subject"; do
    list=$("$etcdctl" --endpoints="$endpoint" member list)
    own[$endpoint]=$(grep ' started' <<<"$list" | cut -d , -f 1)
    learner[$endpoint]=$(grep unstarted <<<"$list" | cut -d , -f 1)
  done
}

for key in a b c d/1 d/2 d/3; do cmd put $key "value of $key"; done
cmd put a new --prev-kv
cmd put a --ignore-value
cmd put none --ignore-value
cmd put a x --ignore-lease
cmd put a y --lease=1234
cmd_with_stdin put piped <<<"from stdin"
cmd put "" empty
for format in simple json fields; do
  cmd get a -w $format
  cmd get d/ --prefix -w $format
  cmd get none -w $format
done
cmd get a --hex
cmd get a c
cmd get b --from-key
cmd get d/ --prefix --limit=2
cmd get d/ --prefix --limit=2 -w json
cmd get d/ --prefix --keys-only
cmd get d/ --prefix --count-only -w fields
cmd get d/ --prefix --print-value-only
for by in CREATE KEY MODIFY VALUE VERSION; do
  cmd get a z --sort-by=$by --order=DESCEND
  cmd get a z --sort-by=$by
done
cmd get a --rev=2
cmd get a --rev=99999
cmd get a --consistency=s
for bound in --min-mod-rev --max-mod-rev --min-create-rev --max-create-rev; do cmd get a z $bound=4; done
cmd_with_stdin txn <<<$'mod("a") > "0"\n\nput t yes\nget t\n\nput t no\n'
cmd_with_stdin txn -w json <<<$'value("a") = "nothing"\n\nput t yes\n\nget a\ndel d/1\n'
cmd_with_stdin txn <<<$'create("never") = "0"\n\nput t 1\nput t 2\n\n\n'
cmd del b
cmd del b
cmd del d/2 --prev-kv
cmd del d/ --prefix --prev-kv -w json
cmd del a c --range
cmd compaction 5
cmd compaction 5
cmd compaction 99999
cmd compaction 8 --physical
cmd get a --rev=4
cmd endpoint health
cmd endpoint health -w json
cmd endpoint status -w json
cmd endpoint status -w fields
cmd alarm list
cmd alarm disarm
cmd defrag
cmd member list
cmd member list -w json
cmd member list -w table

# Members.
cmd_unordered member add new --learner --peer-urls=http://127.0.0.1:1,http://127.0.0.1:2
find_member_ids
for format in simple table; do cmd_unordered member list -w $format; done
cmd member add more --learner --peer-urls=http://127.0.0.1:3
cmd member add more --peer-urls=nonsense
cmd member add more
cmd member promote LEARNER
cmd_unordered member update LEARNER --peer-urls=http://127.0.0.1:4
cmd_unordered member list
cmd member update LEARNER
cmd move-leader OWN
cmd move-leader LEARNER
cmd member remove LEARNER
cmd member remove LEARNER
cmd member remove OWN
cmd member remove 1234
cmd member promote OWN
cmd member list

# Watches. Each starts at a past revision and is compared up to the given number of output lines.
for format in simple json fields; do
  case $format in simple) lines=12 ;; json) lines=4 ;; fields) lines=60 ;; esac
  cmd_first_lines $lines watch --rev=9 --prefix "" -w $format
done
cmd_first_lines 6 watch --rev=9 --prefix "" --prev-kv
cmd_first_lines 4 watch --rev=9 a z
cmd_first_lines 2 watch --rev=9 --prefix "" -- sh -c 'echo $ETCD_WATCH_REVISION $ETCD_WATCH_KEY'
cmd_first_lines 1 watch --rev=2 a

# Leases. The remaining TTL of a 9999 s lease is masked as 99NN.
cmd lease grant 9999
cmd lease grant 9999 -w json
cmd lease grant 9999 -w fields
cmd lease grant 0
cmd lease grant 99999999999
cmd lease list
cmd lease list -w json
grant 9999
for key in kept with/1 with/2; do cmd put $key v --lease=LEASE; done
cmd put kept w --ignore-lease
# The order of a lease's keys is unspecified, so leave only one key attached.
for key in with/1 with/2; do cmd put $key w; done
for format in simple json fields; do
  cmd get kept -w $format
  cmd lease timetolive LEASE -w $format
  cmd lease timetolive LEASE --keys -w $format
  cmd lease keep-alive --once LEASE -w $format
done
cmd_first_lines 1 lease keep-alive LEASE
cmd_with_stdin txn <<<$'ver("kept") > "0"\n\nput t v --lease=1234\n\nget t\n'
cmd put with/1 again --lease=LEASE
cmd lease revoke LEASE
cmd lease revoke LEASE
cmd get with/ --prefix
cmd get kept
cmd lease timetolive LEASE -w json
cmd lease keep-alive --once LEASE
cmd lease keep-alive 1234
cmd lease timetolive 1234
cmd lease revoke nonsense
cmd put x v --lease=1234
grant 2
cmd put short v --lease=LEASE
cmd_first_lines 6 watch --rev=9 short
cmd get short
cmd lock l echo held
cmd lock l sh -c 'echo $ETCD_LOCK_REV; exit 3'
cmd lock l --ttl 2 true
cmd_first_lines 2 elect e proposal
cmd get e --prefix --count-only -w fields
cmd put e/1 leader
cmd_first_lines 2 elect e --listen

# Users and roles.
cmd auth status
cmd user add ann:pass
cmd user add cert --no-password
cmd user add ann:pass
cmd role add reader
cmd role grant-permission reader read a c
cmd role grant-permission reader readwrite own/ --prefix=true
cmd role grant-permission reader read z --from-key
cmd role grant-permission reader read z a
for format in simple json fields; do
  cmd role get reader -w $format
  cmd role list -w $format
  cmd user list -w $format
  cmd user grant-role ann reader -w $format
  cmd user get ann --detail -w $format
done
cmd role revoke-permission reader z --from-key
cmd role revoke-permission reader z
cmd user get nobody
cmd auth enable
cmd user add root:root
cmd auth enable
cmd --user=root:wrong auth enable
cmd get a
cmd auth status
cmd --user=ann:wrong get a
cmd --user=ann:pass get a
cmd --user=ann:pass get c
cmd --user=ann:pass put own/1 x
cmd --user=ann:pass put a x
cmd --user=ann:pass user get ann
cmd --user=ann:pass user list
cmd --user=ann:pass endpoint health
cmd_first_lines 2 --user=ann:pass watch --rev=9 --prefix own/
cmd --user=root:root auth status
cmd_with_stdin --user=root:root user passwd ann --interactive=false <<<other
cmd --user=ann:pass get a
cmd --user=ann:other get a
cmd --user=root:root user revoke-role root root
cmd --user=root:root auth disable
cmd auth status

cmd put last one
cmd get "" --from-key -w json
echo "etcdctl: $count commands, $differences differences"
[ "$differences" = 0 ]

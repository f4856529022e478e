#!/usr/bin/env bash
# Runs etcd's own tests/common suite in end-to-end mode against the server under test.
#
#   [ONLY=REGEX] run.sh [--threads N] [--io-backend NAME] [--tls] [--auth] [--build] [--reference | SUBJECT]
#
# ../suite.sh describes the options, and the files in common/ implement --tls and --auth.
# The suite drives the server with etcdctl, with one and three members, without TLS and with each TLS
# configuration. skips.tsv lists the tests to skip. When ONLY is set, nothing is skipped and the total is not
# checked. SUITE_TIMEOUT is the time after which the tests are considered to hang, by default 30m.
#
# The suite uses fixed ports from 20000 up, so it runs in private network namespaces if the system allows
# that. The membership tests spend most of their time sleeping. Each gets its own namespace and runs in
# parallel with the rest.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
source "$here/../suite.sh"
module=go.etcd.io/etcd/tests/v3
parallel_tests=(TestMemberAdd TestMemberRemove)

bash "$root/tests/borrowed/get-etcd.sh" etcd36
cd "$here"
go mod download "$module"
read -r version source < <(go list -m -f '{{.Version}} {{.Dir}}' "$module")
# Build a copy of the suite's package to which our files have been added.
built="$bin/etcd-common/$version-$(fingerprint common/*.go go.mod)"
program="$built/common.test"
mkdir -p "$built/common"
install -m 644 "$source"/common/*.go common/*.go "$built/common"
cp go.mod go.sum "$built"
build_tests "$program" "$built" -tags e2e ./common
[ -z "$only_builds" ] || exit 0

logs="$root/target/tmp/etcd-common-$configuration"
rm -rf "$logs"
mkdir -p "$logs"
scratch=$(mktemp -d "$root/target/tmp/etcd-common.XXXXXX")
trap 'rm -rf "$scratch"' EXIT
mkdir "$scratch/bin"
ln -s "$subject" "$scratch/bin/etcd"
ln -s "$bin/etcd36/etcdctl" "$bin/etcd36/etcdutl" "$scratch/bin"
export TMPDIR="$scratch"
# The suite is that of etcd 3.6, and expects its version numbers and behaviour.
if [ "$side" = kontiki ]; then export ETCD_KONTIKI_ETCD_VERSION=3.6; fi

isolated=(unshare --net)
if [ "$(id -u)" != 0 ]; then isolated+=(--map-root-user); fi
if ! "${isolated[@]}" ip link set lo up 2>/dev/null; then
  echo "cannot create a network namespace; the tests will use the host's ports and run one at a time"
  isolated=()
fi

run() { # NAME ARGUMENT...: runs the test program and writes its output to $logs/NAME.log
  local inside=("${isolated[@]}")
  if [ "${#inside[@]}" != 0 ]; then inside+=(bash -c 'ip link set lo up && exec "$@"' isolated); fi
  (cd "$source/common" && "${inside[@]}" "$program" -bin-dir "$scratch/bin" -test.v=test2json \
    -test.timeout "${SUITE_TIMEOUT:-30m}" "${@:2}") >"$logs/$1.log" 2>&1 || true
}

if [ -n "${ONLY:-}" ]; then
  run selected -test.run "$ONLY"
else
  skips=$(printf '^%s$|' "${parallel_tests[@]}")
  if [ "$side" = kontiki ]; then skips+=$(awk -F '\t' '!/^#/ { print $1 }' skips.tsv | paste -sd '|'); fi
  for name in "${parallel_tests[@]}"; do
    run "$name" -test.run "^$name\$" &
    if [ "${#isolated[@]}" = 0 ]; then wait; fi
  done
  run others -test.skip "${skips%|}"
  wait
fi
for log in "$logs"/*.log; do awk -f "$root/tests/borrowed/leaves.awk" "$log"; done | sort -k 3 >"$logs/leaves"
awk -v side="$side" -v configuration="$configuration" -v all=250 -v filtered="${ONLY:+1}" \
  -f skips.awk skips.tsv "$logs/leaves" || { echo "logs: $logs" >&2; exit 1; }

#!/usr/bin/env bash
# Runs etcd's own tests/common suite in end-to-end mode against the server under test.
#
#   run.sh [--reference | SUBJECT]
#
# SUBJECT is the server program, by default $KONTIKI_BIN or target/release/kontiki. --reference uses etcd 3.6.
# The suite drives the server with etcdctl, with one and three members, without TLS and with each TLS
# configuration. skips.tsv lists the tests to skip.
#
# The suite uses fixed ports from 20000 up, so it runs in private network namespaces if the system allows
# that. The membership tests spend most of their time sleeping. Each gets its own namespace and runs in
# parallel with the rest.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
root=$(cd "$here/../../.." && pwd)
bin="$root/tests/borrowed/bin"
module=go.etcd.io/etcd/tests/v3
parallel_tests=(TestMemberAdd TestMemberRemove)

side=kontiki subject=${1:-${KONTIKI_BIN:-$root/target/release/kontiki}}
bash "$root/tests/borrowed/get-etcd.sh"
if [ "$subject" = --reference ]; then side=etcd subject="$bin/etcd36/etcd"; fi
[ -x "$subject" ] || { echo "$subject is not executable; run cargo build --release -p kontiki" >&2; exit 1; }
subject=$(realpath "$subject")

cd "$here"
go mod download "$module"
read -r version source < <(go list -m -f '{{.Version}} {{.Dir}}' "$module")
program="$bin/etcd-common/$version/common.test"
[ -x "$program" ] || go test -c -tags e2e -o "$program" "$module/common"

logs="$root/target/tmp/etcd-common-$side"
rm -rf "$logs"
mkdir -p "$logs"
scratch=$(mktemp -d "$root/target/tmp/etcd-common.XXXXXX")
trap 'rm -rf "$scratch"' EXIT
mkdir "$scratch/bin"
ln -s "$subject" "$scratch/bin/etcd"
ln -s "$bin/etcd36/etcdctl" "$bin/etcd36/etcdutl" "$scratch/bin"
export TMPDIR="$scratch"

isolated=(unshare --net)
if [ "$(id -u)" != 0 ]; then isolated+=(--map-root-user); fi
if ! "${isolated[@]}" ip link set lo up 2>/dev/null; then
  echo "cannot create a network namespace; the tests will use the host's ports and run one at a time"
  isolated=()
fi

run() { # NAME ARGUMENT...: runs the test program and writes its output to $logs/NAME.log
  local inside=("${isolated[@]}")
  if [ "${#inside[@]}" != 0 ]; then inside+=(bash -c 'ip link set lo up && exec "$@"' isolated); fi
  (cd "$source/common" && "${inside[@]}" "$program" -bin-dir "$scratch/bin" -test.v=test2json -test.timeout 30m \
    "${@:2}") >"$logs/$1.log" 2>&1 || true
}

skips=$(printf '^%s$|' "${parallel_tests[@]}")
if [ "$side" = kontiki ]; then skips+=$(awk -F '\t' '!/^#/ { print $1 }' skips.tsv | paste -sd '|'); fi
for name in "${parallel_tests[@]}"; do
  run "$name" -test.run "^$name\$" &
  if [ "${#isolated[@]}" = 0 ]; then wait; fi
done
run others -test.skip "${skips%|}"
wait
cat "$logs"/*.log | awk -f "$root/tests/borrowed/leaves.awk" | sort -k 3 >"$logs/leaves"
awk -v side="$side" -v all=250 -f skips.awk skips.tsv "$logs/leaves" || { echo "logs: $logs" >&2; exit 1; }

#!/usr/bin/env bash
# Lets one kind of object fill the store of a real kube-apiserver, and checks that the rest of Kubernetes goes on.
#
#   runaway.sh [--threads N] [--io-backend NAME] [SUBJECT]
#
# runaway.py describes the test, and run.sh describes where kube-apiserver comes from. The control is the etcd in
# ETCD_DIR, or etcd 3.7.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
# shellcheck source=/dev/null
source "$here/../suite.sh"

apiserver=$(bash "$here/../get-kubernetes.sh" kube-apiserver)
[ -n "${ETCD_DIR:-}" ] || bash "$here/../get-etcd.sh" etcd37
export TMPDIR="${root:?}/target/tmp"
for filler in resources configmaps; do
  python3 "$here/runaway.py" --expect-outage "$filler" "$apiserver" "${ETCD_DIR:-$here/../bin/etcd37}/etcd"
  python3 "$here/runaway.py" "$filler" "$apiserver" "${subject:?}"
done

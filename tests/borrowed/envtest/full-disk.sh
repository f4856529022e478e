#!/usr/bin/env bash
# Fills the disk of each of three members in turn, while a real kube-apiserver with all endpoints serves a watch.
#
#   full-disk.sh [--threads N] [--io-backend NAME] [SUBJECT]
#
# full_disk_test.go describes the test, and run.sh describes where kube-apiserver comes from. The members join with
# the etcdctl in ETCD_DIR, or with that of etcd 3.7. Their disks are mounted in a private namespace.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
[ -n "${ETCD_DIR:-}" ] || bash "$here/../get-etcd.sh" etcd37
SUITE_ETCD_DIR=$(realpath -e "${ETCD_DIR:-$here/../bin/etcd37}")
export SUITE_ETCD_DIR ONLY=TestFullDisk
exec unshare --map-root-user --mount bash "$here/run.sh" "$@"

#!/usr/bin/env bash
# Switches a kubeadm-style etcd cluster to the server under test while two real kube-apiservers use it.
#
#   switch.sh [--threads N] [--io-backend NAME] [SUBJECT]
#
# switch_test.go describes the test, and run.sh describes where kube-apiserver comes from. The cluster starts on
# etcd 3.7. To use another release, set ETCD_DIR to a folder that contains etcd and etcdctl.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
[ -n "${ETCD_DIR:-}" ] || bash "$here/../get-etcd.sh" etcd37
SUITE_ETCD_DIR=$(realpath -e "${ETCD_DIR:-$here/../bin/etcd37}")
export SUITE_ETCD_DIR ONLY=TestSwitch
exec bash "$here/run.sh" "$@"

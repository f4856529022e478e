#!/usr/bin/env bash
# Deletes a namespace under a real kube-apiserver and kube-controller-manager, and restores it with `kontiki undo`.
#
#   undo.sh [--threads N] [--io-backend NAME] [--tls] [--auth] [SUBJECT]
#
# undo_test.go describes the test, and run.sh describes where kube-apiserver comes from. kube-controller-manager is
# built in the same way. To use an existing program instead, set KUBE_CONTROLLER_MANAGER to its path.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
SUITE_CONTROLLER_MANAGER=$(bash "$here/../get-kubernetes.sh" kube-controller-manager)
export SUITE_CONTROLLER_MANAGER ONLY=${ONLY:-TestUndo}
exec bash "$here/run.sh" "$@"

#!/usr/bin/env bash
# Runs a real kube-apiserver on the server under test, using controller-runtime's envtest.
#
#   [ONLY=REGEX] run.sh [--threads N] [--io-backend NAME] [--tls] [--auth] [--build] [--reference | SUBJECT]
#
# ../suite.sh describes the options, and auth_test.go implements --tls and --auth, which implies --tls.
# switch.sh, full-disk.sh, undo.sh and runaway.sh run the tests that are left out here.
# kube-apiserver is built from its Go module, so no binary is downloaded. The first run takes about eight
# minutes and 2 GiB of build cache. To use an existing program instead, set KUBE_APISERVER to its path.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
source "$here/../suite.sh"

apiserver=$(bash "$here/../get-kubernetes.sh" kube-apiserver)
cd "$here"
built="$bin/envtest/$(go list -m -f '{{.Version}}' k8s.io/kubernetes)"
mkdir -p "$built"
program="$built/envtest-$(fingerprint ./*.go go.mod).test"
build_tests "$program" . .
if [ -n "$only_builds" ]; then
  # Only undo.sh needs this program.
  bash "$here/../get-kubernetes.sh" kube-controller-manager >/dev/null
  exit 0
fi

scratch=$(mktemp -d "$root/target/tmp/envtest.XXXXXX")
trap 'rm -rf "$scratch"' EXIT
ln -s "$subject" "$scratch/etcd"
ln -s "$apiserver" "$scratch/kube-apiserver"
log="$root/target/tmp/envtest-$configuration.log"
export TMPDIR="$scratch" KUBEBUILDER_ASSETS="$scratch"
# envtest's own limits of 20 s are too short for kube-apiserver on a busy machine.
export KUBEBUILDER_CONTROLPLANE_START_TIMEOUT=2m KUBEBUILDER_CONTROLPLANE_STOP_TIMEOUT=1m
if ! "$program" -test.v -test.timeout 10m -test.run "${ONLY:-TestAPIServer}" >"$log" 2>&1; then
  grep -E '^ *(---|[a-z_]+\.go:)' "$log" || tail -n 20 "$log"
  echo "log: $log" >&2
  exit 1
fi
echo "envtest, $configuration: $(grep -c '^ *--- PASS' "$log") passed"

#!/usr/bin/env bash
# Builds a program of Kubernetes from the Go module that envtest/go.mod pins, and prints its path.
#
#   get-kubernetes.sh kube-apiserver | kube-controller-manager
#
# An existing build is kept. If KUBE_APISERVER or KUBE_CONTROLLER_MANAGER is set, that program is used instead.
set -euo pipefail
case ${1:-} in
  kube-apiserver) existing=${KUBE_APISERVER:-} ;;
  kube-controller-manager) existing=${KUBE_CONTROLLER_MANAGER:-} ;;
  *) echo "usage: get-kubernetes.sh kube-apiserver | kube-controller-manager" >&2; exit 2 ;;
esac
if [ -n "$existing" ]; then exec realpath -e "$existing"; fi
here=$(cd "$(dirname "$0")" && pwd)
cd "$here/envtest"
# Kubernetes needs a recent Go, which an older one then downloads.
export GOTOOLCHAIN=auto
version=$(go list -m -f '{{.Version}}' k8s.io/kubernetes)
target="$here/bin/envtest/$version/$1"
# The release check calls this script from several checks at once.
mkdir -p "$(dirname "$target")"
exec 9>"$target.lock"
flock 9
# Without the linker flag, the program reports version 0.0.0, and Helm refuses to install the chart.
flags="-s -w -X k8s.io/component-base/version.gitVersion=$version"
[ -x "$target" ] || CGO_ENABLED=0 go build -trimpath -ldflags "$flags" -o "$target" "k8s.io/kubernetes/cmd/$1"
echo "$target"

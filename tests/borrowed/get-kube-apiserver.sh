#!/usr/bin/env bash
# Builds kube-apiserver from the Go module that envtest/go.mod pins, and prints the path of the program.
# An existing program is kept. If KUBE_APISERVER is set, that program is used instead.
set -euo pipefail
if [ -n "${KUBE_APISERVER:-}" ]; then exec realpath -e "$KUBE_APISERVER"; fi
here=$(cd "$(dirname "$0")" && pwd)
cd "$here/envtest"
# Kubernetes needs a recent Go, which an older one then downloads.
export GOTOOLCHAIN=auto
version=$(go list -m -f '{{.Version}}' k8s.io/kubernetes)
target="$here/bin/envtest/$version/kube-apiserver"
# The release check calls this script from several checks at once.
mkdir -p "$(dirname "$target")"
exec 9>"$target.lock"
flock 9
# Without the linker flag, the program reports version 0.0.0, and Helm refuses to install the chart.
flags="-s -w -X k8s.io/component-base/version.gitVersion=$version"
[ -x "$target" ] || CGO_ENABLED=0 go build -trimpath -ldflags "$flags" -o "$target" k8s.io/kubernetes/cmd/kube-apiserver
echo "$target"

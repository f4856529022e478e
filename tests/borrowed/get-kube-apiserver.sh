#!/usr/bin/env bash
# Builds kube-apiserver from the Go module that envtest/go.mod pins, and prints the path of the program.
# An existing program is kept. If KUBE_APISERVER is set, that program is used instead.
set -euo pipefail
if [ -n "${KUBE_APISERVER:-}" ]; then exec realpath -e "$KUBE_APISERVER"; fi
here=$(cd "$(dirname "$0")" && pwd)
cd "$here/envtest"
target="$here/bin/envtest/$(go list -m -f '{{.Version}}' k8s.io/kubernetes)/kube-apiserver"
# The release check calls this script from several checks at once.
mkdir -p "$(dirname "$target")"
exec 9>"$target.lock"
flock 9
[ -x "$target" ] || CGO_ENABLED=0 go build -trimpath -ldflags '-s -w' -o "$target" k8s.io/kubernetes/cmd/kube-apiserver
echo "$target"

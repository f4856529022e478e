#!/usr/bin/env bash
# Builds h2spec, the conformance test suite for HTTP/2 servers, from its Go module into bin/h2spec.
# An existing program is kept. The first run needs Go.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
target="$here/bin/h2spec"
if [ -x "$target" ]; then echo "$target already exists"; exit 0; fi
command -v go >/dev/null || { echo "get-h2spec.sh needs Go (https://go.dev/dl)" >&2; exit 1; }
mkdir -p "$here/bin"
CGO_ENABLED=0 GOFLAGS=-mod=mod GOBIN="$here/bin" go install github.com/summerwind/h2spec/cmd/h2spec@v2.2.1+incompatible
echo "$target built"

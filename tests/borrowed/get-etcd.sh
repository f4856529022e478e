#!/usr/bin/env bash
# Builds the etcd releases that tests and benchmarks compare with, from their Go modules.
#
#   get-etcd.sh [etcd34] [etcd35] [etcd36] [etcd37] [benchmark] [tools-amd64] [tools-arm64]      default: etcd36 etcd37
#
# etcd35, etcd36 and etcd37 build etcd, etcdctl and etcdutl into bin/NAME, and etcd34 only etcd. benchmark builds
# etcd's benchmark tool into bin. tools-ARCH builds etcdctl and etcdutl for the container image into bin/NAME.
# Programs that already exist in the right version are kept. The script needs Go, and its first run takes a few minutes.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
export CGO_ENABLED=0 GOFLAGS=-mod=mod
newest=v3.7.5

build() { # TARGET PACKAGE VERSION
  local target=$1 package=$2 version=$3 work
  command -v go >/dev/null || { echo "get-etcd.sh needs Go (https://go.dev/dl)" >&2; exit 1; }
  if [ -x "$target" ] && [ "$(go version -m "$target" | awk '$1 == "mod" { print $3 }')" = "$version" ]; then return; fi
  echo "building $target ($version)"
  mkdir -p "$(dirname "$target")"
  # Each program gets its own module, so that the requirements of one cannot change the versions of another.
  work=$(mktemp -d)
  if (cd "$work" && go mod init borrowed && go get -tool "$package@$version" &&
      go build -trimpath -ldflags '-s -w' -o "$target.part" "$package") >"$work/log" 2>&1; then
    mv "$target.part" "$target"
    rm -rf "$work"
  else
    tail -n 20 "$work/log" >&2
    rm -rf "$work"
    echo "cannot build $target; the end of Go's output is above" >&2
    return 1
  fi
}

build_release() { # DIRECTORY VERSION
  build "$here/bin/$1/etcd" go.etcd.io/etcd/server/v3 "$2"
  build_tools "$1" "$2"
}

build_tools() { # DIRECTORY VERSION
  build "$here/bin/$1/etcdctl" go.etcd.io/etcd/etcdctl/v3 "$2"
  build "$here/bin/$1/etcdutl" go.etcd.io/etcd/etcdutl/v3 "$2"
}

# The release check calls this script from several checks at once.
mkdir -p "$here/bin"
exec 9>"$here/bin/get-etcd.lock"
flock 9

[ $# -gt 0 ] || set -- etcd36 etcd37
for name in "$@"; do
  case $name in
    # The tags of 3.4 are not valid versions of its module, so Go knows 3.4.31 only by its commit.
    etcd34) build "$here/bin/etcd34/etcd" go.etcd.io/etcd v0.5.0-alpha.5.0.20240320135013-950cd5fbe6ca ;;
    etcd35) build_release etcd35 v3.5.37 ;;
    etcd36) build_release etcd36 v3.6.18 ;;
    etcd37) build_release etcd37 "$newest" ;;
    tools-amd64 | tools-arm64) GOARCH=${name#tools-} build_tools "$name" "$newest" ;;
    # The module of the benchmark tool was last published at this version.
    benchmark) build "$here/bin/benchmark" go.etcd.io/etcd/v3/tools/benchmark v3.6.8 ;;
    *) echo "usage: get-etcd.sh [etcd34] [etcd35] [etcd36] [etcd37] [benchmark] [tools-amd64] [tools-arm64]" >&2; exit 2 ;;
  esac
done

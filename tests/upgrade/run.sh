#!/usr/bin/env bash
# Builds the previous release of Kontiki, and tests a rolling upgrade from it to SERVER and back.
#
#   run.sh SERVER
#
# The previous release is the highest tag vX.Y.Z that is not above the version in Cargo.toml, and is not the current
# commit. If there is none, it is version 0.3.0, which has no tag. The test needs Go.
set -euo pipefail
server=$(realpath "${1:?usage: run.sh SERVER}")
cd "$(dirname "$0")/../.."

# This commit is version 0.3.0.
untagged_release=f834f8e8bab2bd682e8a42b2fe042b2197e515d2
current=v$(sed -n 's/^version = "\([0-9.]*\).*/\1/p' Cargo.toml)
tags=$(git tag --list --no-contains HEAD | sed -n '/^v[0-9]*\.[0-9]*\.[0-9]*$/p')
previous=$(printf '%s\n' $tags "$current.end" | sort --version-sort | sed '/\.end$/,$d' | tail -n 1)

if ! commit=$(git rev-parse --quiet --verify "${previous:-$untagged_release}^{commit}"); then
  echo "run.sh: this clone lacks the previous release. Run \`git fetch --tags --unshallow\`." >&2
  exit 1
fi
echo "run.sh: upgrading from ${previous:-0.3.0}, which is commit ${commit:0:8}"

dir=$PWD/target/previous
old=$dir/kontiki-$commit
if [ ! -x "$old" ]; then
  rm -rf "$dir"
  mkdir -p "$dir/source"
  git archive "$commit" | tar -x -C "$dir/source"
  (cd "$dir/source" && KONTIKI_GIT_SHA=${commit:0:8} cargo build --quiet --locked --package kontiki --target-dir target)
  mv "$dir/source/target/debug/kontiki" "$old"
  rm -rf "$dir/source"
fi
KONTIKI_BIN=$server KONTIKI_PREVIOUS_BIN=$old exec cargo xtask process --run-ignored all upgrade::

#!/usr/bin/env bash
# Builds the previous release of Kontiki, and tests a rolling upgrade from it to SERVER and back.
#
#   run.sh SERVER
#
# The previous release is the highest tag vX.Y.Z that is not above the version in Cargo.toml, and is not the current
# commit. The first release has none, so SERVER is then upgraded to itself. The test needs Go.
set -euo pipefail
server=$(realpath "${1:?usage: run.sh SERVER}")
cd "$(dirname "$0")/../.."

first=v0.1.0
current=v$(sed -n 's/^version = "\([0-9.]*\).*/\1/p' Cargo.toml)
tags=$(git tag --list --no-contains HEAD | sed -n '/^v[0-9]*\.[0-9]*\.[0-9]*$/p')
previous=$(printf '%s\n' $tags "$current.end" | sort --version-sort | sed '/\.end$/,$d' | tail -n 1)

dir=$PWD/target/previous
if [ -n "$previous" ]; then
  echo "run.sh: upgrading from $previous"
  commit=$(git rev-parse "$previous^{commit}")
  old=$dir/kontiki-$commit
  if [ ! -x "$old" ]; then
    rm -rf "$dir"
    mkdir -p "$dir/source"
    git archive "$commit" | tar -x -C "$dir/source"
    (cd "$dir/source" && KONTIKI_GIT_SHA=${commit:0:8} cargo build --quiet --locked --package kontiki --target-dir target)
    mv "$dir/source/target/debug/kontiki" "$old"
    rm -rf "$dir/source"
  fi
elif [ "$current" = "$first" ] && [ "$(git rev-parse --is-shallow-repository)" = false ]; then
  echo "run.sh: no earlier commit has the tag $first, so this checkout is that release and is upgraded to itself"
  # The test tells the two servers apart by their paths.
  old=$dir/kontiki-$first
  mkdir -p "$dir"
  cp --remove-destination "$server" "$old"
else
  echo "run.sh: this clone lacks the tag of the previous release. Run \`git fetch --tags\`, with \`--unshallow\` if" \
    "the clone is shallow." >&2
  exit 1
fi
KONTIKI_BIN=$server KONTIKI_PREVIOUS_BIN=$old exec cargo xtask process --run-ignored all upgrade::

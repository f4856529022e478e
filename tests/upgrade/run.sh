#!/usr/bin/env bash
# Builds the previous release of Kontiki, and tests a rolling upgrade from it to SERVER and back.
#
#   run.sh SERVER
#
# The previous release is the newest tag vX.Y.Z before the current commit. The test needs Go.
set -euo pipefail
server=$(realpath "${1:?usage: run.sh SERVER}")
cd "$(dirname "$0")/../.."

# This commit stands in for the previous release until the first one has been tagged.
fallback=b5cb0194ff70549a28642424cb8e7e0d11c262ae
previous=$(git describe --tags --abbrev=0 --match 'v[0-9]*' HEAD^ 2>/dev/null || echo "$fallback")
commit=$(git rev-parse --quiet --verify "$previous^{commit}") || {
  echo "run.sh: this clone does not contain $previous. Run \`git fetch --unshallow --tags\`." >&2
  exit 1
}

dir=$PWD/target/previous
old=$dir/kontiki-$commit
if [ ! -x "$old" ]; then
  rm -rf "$dir"
  mkdir -p "$dir/source"
  git archive "$commit" | tar -x -C "$dir/source"
  (cd "$dir/source" && KONTIKI_GIT_SHA=${commit:0:8} cargo build --quiet --locked --package kontiki \
    --features test-flags --target-dir target)
  mv "$dir/source/target/debug/kontiki" "$old"
  rm -rf "$dir/source"
fi
KONTIKI_BIN=$server KONTIKI_PREVIOUS_BIN=$old exec cargo xtask process --run-ignored all upgrade::

#!/usr/bin/env bash
# Runs Kubernetes' tests of its storage layer (etcd3, the watch cache, and the packages built on them) against
# the server under test. Each test gets a new server process.
#
#   [ONLY=REGEX] run.sh [--threads N] [--io-backend NAME] [--tls] [--auth] [--build] [--reference | SUBJECT]
#
# ../suite.sh describes the options, and testserver/ implements --tls and --auth.
# known.tsv lists the expected failures; the run also fails if one of those passes or does not run.
# When ONLY is set, expected failures that did not run are not reported.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
source "$here/../suite.sh"
packages=(storage/etcd3 storage/cacher storage/storagebackend/factory reconcilers registry/generic/registry)

# Copy the apiserver module, replace the package that starts an embedded etcd with one that starts a process, and
# give the storage factory its credentials.
read -r version source < <(cd "$here" && go mod download k8s.io/apiserver &&
  go list -m -f '{{.Version}} {{.Dir}}' k8s.io/apiserver)
built="$bin/kubernetes/$version-$(fingerprint "$here"/{testserver,factory}/*.go)"
if [ ! -d "$built/apiserver" ]; then
  mkdir -p "$built"
  rm -rf "$built/part"
  cp -r "$source" "$built/part"
  chmod -R u+w "$built/part"
  storage="$built/part/pkg/storage"
  rm "$storage"/etcd3/testserver/*.go
  cp "$here"/testserver/*.go "$storage/etcd3/testserver"
  cp "$here"/factory/*.go "$storage/storagebackend/factory"
  sed -i 's/kubernetes\.New(cfg)/newTestClient(cfg)/' "$storage/storagebackend/factory/etcd3.go"
  mv "$built/part" "$built/apiserver"
fi

for package in "${packages[@]}"; do
  build_tests "$built/${package//\//-}.test" "$built/apiserver" "./pkg/$package"
done
[ -z "$only_builds" ] || exit 0

scratch=$(mktemp -d "${KONTIKI_TEST_DIR:-$root/target/tmp}/kubernetes.XXXXXX")
trap 'rm -rf "$scratch"' EXIT
logs="$root/target/tmp/kubernetes-$configuration"
mkdir -p "$logs"
export TMPDIR="$scratch" ETCD_UNDER_TEST="$subject" SUITE_CERTIFICATES="$scratch/certificates"
if [ -n "$SUITE_TLS" ]; then bash "$here/../certificates.sh" "$SUITE_CERTIFICATES"; fi
for package in "${packages[@]}"; do
  program="$built/${package//\//-}.test" log="$logs/${package//\//-}"
  started=$SECONDS
  (cd "$built/apiserver/pkg/$package" &&
    "$program" -test.v=test2json -test.timeout 15m -test.run "${ONLY:-.}") >"$log.log" 2>&1 || true
  awk -f "$root/tests/borrowed/leaves.awk" "$log.log" | sort -k 3 |
    awk -v package="$package" '{ print package "\t" $0 }' >"$log.leaves"
  echo "$package: $(wc -l <"$log.leaves") tests in $((SECONDS - started)) s"
done

cat "$logs"/*.leaves | awk -F '\t' -v side="$side" -v configuration="$configuration" -v filtered="${ONLY:+1}" '
  NR == FNR { if ($0 !~ /^#/ && ($1 == "both" || $1 == side)) known[$2 "\t" $3] = $4; next }
  { test = $1 "\t" $4; count[$2]++; found[test] = $2 }
  $2 == "fail" && !(test in known) { print "FAILED " test " after " $3 " s"; problems++ }
  $2 != "fail" && test in known { print "PASSED " test ", which is listed as an expected failure: " known[test]; problems++ }
  $2 == "fail" && test in known { allowed++ }
  END {
    for (test in known) if (!filtered && !(test in found)) { print "MISSING " test; problems++ }
    printf "kubernetes, %s: %d passed, %d failed (%d of them known), %d skipped\n",
      configuration, count["pass"], count["fail"], allowed, count["skip"]
    exit problems > 0 || count["pass"] == 0
  }' "$here/known.tsv" - || { echo "logs: $logs" >&2; exit 1; }

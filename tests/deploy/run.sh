#!/usr/bin/env bash
# Checks the files with which Kontiki is released and deployed.
#
#   run.sh [dependencies] [workflows] [units] [alerts] [chart]      default: all of them
#
# dependencies  checks the licences, bans and sources of all crates against deny.toml.
# workflows     checks the files in .github/workflows.
# units         checks the systemd units with systemd-analyze. tests/kubeadm starts them.
# alerts        runs the unit tests of the alert rules, and the command of the monitoring guide that adds links to them.
# chart         validates the Helm chart, runs its pods and tries the dashboard's queries; see chart.sh.
#
# The server under test is $KONTIKI_BIN, by default target/debug/kontiki. The first run of `chart` builds
# kube-apiserver, which takes about eight minutes. To use an existing program, set KUBE_APISERVER to its path.
set -euo pipefail
cd "$(dirname "$0")/../.."
root=$PWD
scratch=$(mktemp -d)
trap 'rm -r "$scratch"' EXIT

declare -A packages=(
  [actionlint]="conda-forge's actionlint"
  [cargo-deny]="conda-forge's cargo-deny, or run: cargo install --locked cargo-deny"
  [curl]="Debian's curl"
  [go]="Go from https://go.dev/dl"
  [helm]="conda-forge's kubernetes-helm"
  [ip]="Debian's iproute2"
  [jq]="Debian's jq"
  [kubectl]="conda-forge's kubernetes-client"
  [openssl]="Debian's openssl"
  [prometheus]="Debian's prometheus"
  [promtool]="Debian's promtool, or prometheus before Debian 13"
  [systemd-analyze]="Debian's systemd"
)

need() { # TOOL...
  local tool missing=0
  for tool in "$@"; do
    command -v "$tool" >/dev/null || { echo "$tool is not on PATH; install ${packages[$tool]}" >&2; missing=1; }
  done
  ((missing == 0))
}

check_dependencies() {
  need cargo-deny
  cargo-deny --locked check licenses bans sources
}

check_workflows() {
  need actionlint
  actionlint .github/workflows/*.yml
}

check_units() {
  need systemd-analyze
  local unit findings
  for unit in deploy/host/*.service; do
    # The programs must exist, but are not run.
    sed -E 's#^(ExecStart(Pre)?=[-+]*)/usr/local/[^ ]+#\1/bin/true#' "$unit" >"$scratch/${unit##*/}"
  done
  # An unknown setting is only a warning, so any output counts as a failure.
  findings=$(systemd-analyze verify --man=no "$scratch"/*.service 2>&1) && [ -z "$findings" ] ||
    { echo "$findings" >&2; exit 1; }
}

check_alerts() {
  need promtool
  promtool check rules deploy/helm/kontiki/monitoring/alerts.yaml
  promtool test rules tests/deploy/alerts.yaml
  cp deploy/helm/kontiki/monitoring/alerts.yaml "$scratch"
  grep '^sed .*runbook_url' docs/guides/monitoring.md | (cd "$scratch" && bash -e)
  promtool check rules "$scratch/alerts.yaml"
  bash tests/deploy/runbook-urls.sh "$scratch/alerts.yaml"
}

check_chart() {
  need curl go helm ip jq kubectl openssl prometheus
  local bin=$root/tests/borrowed/bin server=${KONTIKI_BIN:-target/debug/kontiki} apiserver
  [ -x "$server" ] || { echo "$server is not executable; run cargo build" >&2; exit 1; }
  # The builds come first, because chart.sh has no network.
  bash tests/borrowed/get-etcd.sh etcd37
  apiserver=$(bash tests/borrowed/get-kubernetes.sh kube-apiserver)
  CGO_ENABLED=0 go -C tests/deploy/custom-resources build -trimpath -o "$bin/custom-resources" .
  local isolate=(unshare --net --mount --pid --mount-proc --kill-child)
  ((EUID == 0)) || isolate+=(--map-root-user)
  PATH=$bin:$bin/etcd37:$PATH "${isolate[@]}" bash tests/deploy/chart.sh "$(realpath "$server")" "$apiserver"
}

[ $# -gt 0 ] || set -- dependencies workflows units alerts chart
for check in "$@"; do
  declare -F "check_$check" >/dev/null || { echo "there is no check named $check; see the top of $0" >&2; exit 2; }
  "check_$check"
  echo "deploy: $check passed"
done

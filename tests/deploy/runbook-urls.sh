#!/usr/bin/env bash
# Checks that each alert in FILE has a runbook_url, which is the example's base URL followed by that alert's runbook.
#
#   runbook-urls.sh FILE
#
# xtask/tests/monitoring.rs checks that the page and the section of each runbook exist.
set -euo pipefail
base=https://git.example.com/kontiki/blob/main
rules=$(dirname "$0")/../../deploy/helm/kontiki/monitoring/alerts.yaml
expected=$(sed -n "s|^ *runbook: |$base/|p" "$rules")
found=$(sed -n 's/^ *runbook_url: //p' "$1")
diff <(echo "${expected:?the rules have no runbooks}") <(echo "$found")
echo "all $(wc -l <<<"$found") alerts have a runbook_url"

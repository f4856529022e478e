#!/usr/bin/env bash
# Builds bin/otel-collector, which runs the OTLP receiver of the OpenTelemetry Collector. The script needs Go.
set -euo pipefail
cd "$(dirname "$0")/otel-collector"
command -v go >/dev/null || { echo "get-otel-collector.sh needs Go (https://go.dev/dl)" >&2; exit 1; }
CGO_ENABLED=0 go build -buildvcs=false -trimpath -ldflags '-s -w' -o ../bin/otel-collector .

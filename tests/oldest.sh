#!/usr/bin/env bash
# Runs a command with every dependency of the library at the version in its go.mod, which is the oldest that a service
# can get. Without this, the workspace selects the newer versions that the tests and examples require.
#
#   tests/oldest.sh go test ./ordering/kafkashard
set -euo pipefail
: "${1:?usage: oldest.sh COMMAND...}"
root=$(cd "$(dirname "$0")/.." && pwd)
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT

mapfile -t modules < <(cd "$root" && go list -m -f '{{.Dir}}')
mapfile -t pins < <(awk '$2 ~ /^v[0-9]/ { print "-replace=" $1 "=" $1 "@" $2 }' "$root/go.mod")

# Examples and snippets use this exporter, which builds only with the OpenTelemetry release that it came with.
exporter=go.opentelemetry.io/otel/exporters/prometheus
pins+=("-replace=$exporter=$exporter@v0.57.0")

export GOWORK=$scratch/go.work
go work init "${modules[@]}"
go work edit "${pins[@]}"

"$@"

#!/usr/bin/env bash
# Runs the Pub/Sub contract and the adoption recipes on each given Watermill version, leaving go.mod as it is.
set -euo pipefail
: "${1:?usage: on-watermill.sh VERSION...}"
cd "$(dirname "$0")/../.."
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
export GOWORK=off

for version in "$@"; do
	cp go.mod go.sum "$scratch"
	# go get would also downgrade the Pub/Subs that require a later Watermill.
	go mod edit -replace "github.com/ThreeDotsLabs/watermill=github.com/ThreeDotsLabs/watermill@$version" "$scratch/go.mod"
	go list -modfile "$scratch/go.mod" -mod=mod -m github.com/ThreeDotsLabs/watermill
	go test -modfile "$scratch/go.mod" -mod=mod -count=1 -vet=off -parallel 6 ./broker/pubsubs ./manual/adoption
done

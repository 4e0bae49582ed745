#!/usr/bin/env bash
# Runs a command with the newest release of each client and database driver that the library requires, which is what
# a service gets from go get -u. It prints the versions, and changes no file of the checkout.
#
#   tests/newest.sh go test ./ordering/kafkashard
set -euo pipefail
: "${1:?usage: newest.sh COMMAND...}"
root=$(cd "$(dirname "$0")/.." && pwd)
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT

clients='ThreeDotsLabs|IBM/sarama|franz-go|amqp091|pgx|mysql|go-redis|modernc.org/sqlite'
mapfile -t modules < <(cd "$root" && go list -m -f '{{.Dir}}')
mapfile -t queries < <(awk -v clients="$clients" '$1 ~ clients && $2 ~ /^v[0-9]/ { print $1 "@latest" }' "$root/go.mod")

# The tests' fake Kafka must know each request version that the client knows.
queries+=(github.com/twmb/franz-go/pkg/kfake@latest)

# A workspace selects the highest version that any of its modules requires, so one more module raises them all.
(
	cd "$scratch"
	export GOWORK=off
	go mod init newest
	go list -m -f '{{.Path}}@{{.Version}}' "${queries[@]}" | while read -r version; do
		go mod edit -require="$version"
	done
)

export GOWORK=$scratch/go.work
go work init "${modules[@]}" "$scratch"
go list -m "${queries[@]%@latest}" >&2

"$@"

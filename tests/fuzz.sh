#!/usr/bin/env bash
# Runs each fuzzer of the given packages for the given time, and lists those that failed.
#
#   tests/fuzz.sh 10s ./ordering/...
set -euo pipefail
: "${2:?usage: fuzz.sh TIME PACKAGE...}"

# The names come from the source, because go test -list would link every package's tests.
files=$(go list -f '{{range .TestGoFiles}}{{$.Dir}}/{{println .}}{{end}}{{range .XTestGoFiles}}{{$.Dir}}/{{println .}}{{end}}' "${@:2}")
count=0 failed=
while read -r file; do
	[ -n "$file" ] || continue
	for name in $(sed -n 's/^func \(Fuzz[[:alnum:]_]*\)(.*/\1/p' "$file"); do
		count=$((count + 1))
		echo "== $name in ${file#"$PWD"/}"
		# By default, minimizing one input may take a minute, which a fuzzer that queries a database would use up.
		go test -vet=off -run '^$' -fuzz "^$name\$" -fuzztime "$1" -fuzzminimizetime 10x "${file%/*}" </dev/null || failed+=" $name"
	done
done <<<"$files"

echo "== fuzzers run: $count; failed:${failed:- none}"
[ "$count" -gt 0 ] && [ -z "$failed" ]

#!/usr/bin/env bash
# Runs each fuzzer of the given packages for the given time, and lists those that failed.
#
#   tests/fuzz.sh 10s ./ordering/...
set -euo pipefail
: "${2:?usage: fuzz.sh TIME PACKAGE...}"

duration=$1 output=$(mktemp)
trap 'rm "$output"' EXIT

# By default, minimizing one input may take a minute, which a fuzzer that queries a database would use up.
fuzz() {
	go test -vet=off -run '^$' -fuzz "^$1\$" -fuzztime "$duration" -fuzzminimizetime 10x "$2" </dev/null | tee "$output"
}

# On a busy machine, the go command can report the end of -fuzztime as a failure, although no input has failed.
hit_own_deadline() {
	grep -qx '    context deadline exceeded' "$output" && ! grep -q 'Failing input' "$output"
}

# The names come from the source, because go test -list would link every package's tests.
files=$(go list -f '{{range .TestGoFiles}}{{$.Dir}}/{{println .}}{{end}}{{range .XTestGoFiles}}{{$.Dir}}/{{println .}}{{end}}' "${@:2}")
count=0 failed=
while read -r file; do
	[ -n "$file" ] || continue
	for name in $(sed -n 's/^func \(Fuzz[[:alnum:]_]*\)(.*/\1/p' "$file"); do
		count=$((count + 1))
		echo "== $name in ${file#"$PWD"/}"
		fuzz "$name" "${file%/*}" || { hit_own_deadline && fuzz "$name" "${file%/*}"; } || failed+=" $name"
	done
done <<<"$files"

echo "== fuzzers run: $count; failed:${failed:- none}"
[ "$count" -gt 0 ] && [ -z "$failed" ]

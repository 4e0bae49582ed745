package main

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestSummaryShowsOnlyPackagesAndWhatWentWrong(t *testing.T) {
	t.Parallel()
	const events = `
		{"Action":"output","Package":"a","Test":"TestGood","Output":"noise\n"}
		{"Action":"pass","Package":"a","Test":"TestGood"}
		{"Action":"skip","Package":"a","Test":"TestOnMariaDB"}
		{"Action":"output","Package":"a","Output":"PASS\n"}
		{"Action":"output","Package":"a","Output":"ok a\n"}
		{"Action":"pass","Package":"a"}
		{"Action":"output","Package":"empty","Output":"? empty [no test files]\n"}
		{"Action":"skip","Package":"empty"}
		{"Action":"output","Package":"b","Test":"TestBad","Output":"=== RUN TestBad\n"}
		{"Action":"output","Package":"b","Test":"TestBad","Output":"got 2, want 1\n"}
		{"Action":"fail","Package":"b","Test":"TestBad"}
		{"Action":"output","Package":"b","Test":"TestHangs","Output":"panic: test timed out\n"}
		{"Action":"output","Package":"b","Output":"FAIL b\n"}
		{"Action":"fail","Package":"b"}
		{"Action":"build-output","Output":"c.go:1: syntax error\n"}`
	var out strings.Builder
	count, err := summarize(strings.NewReader(events), &out)
	require.NoError(t, err)
	require.Equal(t, totals{passed: 1, failed: 1, left: 1}, count)
	require.Equal(t, "ok a\ngot 2, want 1\npanic: test timed out\nFAIL b\nc.go:1: syntax error\n", out.String())
}

package core_test

import (
	"fmt"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

// On every database, two keys are one claim if their bytes are equal, and only then. So are
// two handlers.
func FuzzKeys(f *testing.F) {
	long := strings.Repeat("k", 255)
	for _, pair := range [][2]string{
		{"a", "a"}, {"order-a", "Order-A"}, {"cafe", "café"}, {"café", "cafe\u0301"}, {"a", "a "}, {"a", " a"},
		{"a", "a\x00"}, {"\x00", "\x00\x00"}, {"\xff", "\xfe"}, {"\xff", "\ufffd"}, {"ß", "ss"}, {"İ", "i"},
		{long, long + "k"}, {long + "1", long + "2"}, {"1", "01"}, {"'", `"`}, {"😀", "😁"}, {"", "a"},
		{"sha256:", "sha256"}, {"null", "NULL"}, {"a\n", "a"}, {"a\u200b", "a"}, {"%", "_"}, {"\\", "\\\\"},
	} {
		f.Add(pair[0], pair[1])
	}
	stores := map[string]*deduplicator.Store{}
	for _, driver := range testdb.Servers {
		store := must(deduplicator.Open(f.Context(), testdb.Open(f, driver)))(f)
		stores[driver.Name] = store
	}
	var runs atomic.Int64
	f.Fuzz(func(t *testing.T, a, b string) {
		scope := fmt.Sprintf("fuzz-%d-", runs.Add(1)) // keeps runs apart
		for name, store := range stores {
			for what, claims := range map[string][2]core.Claim{
				"key":     {{Handler: scope, Key: a}, {Handler: scope, Key: b}},
				"handler": {{Handler: a + scope, Key: scope}, {Handler: b + scope, Key: scope}},
			} {
				for i, claim := range claims {
					isNew, err := core.StoreOf(store).Process(t.Context(), claim, nothing)
					if want := i == 0 || a != b; err != nil || isNew != want {
						t.Errorf("%s: %s %q after %q: new %t, error %v; want %t", name, what, b, a, isNew, err, want)
					}
				}
			}
		}
	})
}

// Package passwords makes random passwords with special characters, whose parts a test can recognize in any output.
package passwords

import (
	"math/rand/v2"
	"net/url"
	"strings"
	"testing"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/seeds"
)

// Every word of a password is one of these marks, which no escaping changes. The number can pass for a port, but is below
// the ports that the system gives to test servers.
const (
	Word   = "zqx"
	number = "09731"
)

// Random returns count passwords, and twenty times as many in the long form. PASSWORD_SEED repeats a run.
func Random(t testing.TB, count int) []string {
	t.Helper()
	seed := seeds.FromEnv(t, "PASSWORD_SEED")
	if need.Long() {
		count *= 20
	}
	random := rand.New(rand.NewPCG(seed, 0))
	// The characters that separate the parts of an address are the most frequent.
	specials := strings.Split("@@@:::///??&&==  ''\\\\#%+,;\"()[]$`\t\nü", "")
	words := []string{Word, Word, Word, Word, number, "", "", strings.Repeat(Word, 100)}
	all := make([]string, count)
	for i := range all {
		for !Shows(all[i]) {
			all[i] = words[random.IntN(len(words))]
			for range random.IntN(5) {
				all[i] += specials[random.IntN(len(specials))] + words[random.IntN(len(words))]
			}
		}
	}
	return all
}

// Shows reports whether output has a word of a password.
func Shows(output string) bool {
	return strings.Contains(strings.ToLower(output), Word) || strings.Contains(output, number) ||
		strings.Contains(output, ":"+number[1:])
}

// Fill puts a password into a form: unchanged for {raw}, percent-encoded for {encoded}, and as PostgreSQL's keywords need
// it for {quoted}.
func Fill(form, password string) string {
	return strings.NewReplacer(
		"{raw}", password,
		"{encoded}", strings.ReplaceAll(url.QueryEscape(password), "+", "%20"),
		"{quoted}", "'"+strings.NewReplacer(`\`, `\\`, `'`, `\'`).Replace(password)+"'",
	).Replace(form)
}

package joindb

import (
	"slices"
	"strings"
	"unicode"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// screen refuses a statement that is harmless on a connection of its own, but would end the transaction of c. It reads
// only the first words. The store notices what else ends a transaction, though only afterwards.
func (c *Call) screen(query string) error {
	word, rest := nextWord(query)
	if continuesName(rest) {
		return nil
	}
	switch word {
	case "ROLLBACK", "ABORT":
		// Allow ROLLBACK TO, because GORM and Bun have savepoints of their own.
		if RollsBack(query) {
			// Fail the whole transaction: callers ignore a rollback's error, and what they mean to undo must not commit.
			return c.fail(c.wouldEnd(word))
		}
	case "BEGIN", "START", "COMMIT", "END", "XA":
		return c.wouldEnd(word)
	case "ALTER", "ANALYZE", "CHECK", "CREATE", "DROP", "FLUSH", "GRANT", "LOCK", "OPTIMIZE", "RENAME", "REPAIR",
		"REVOKE", "TRUNCATE":
		if next, _ := nextWord(rest, "OR", "REPLACE"); c.isOn(sqldb.MySQL) && next != "TEMPORARY" {
			return c.wouldEnd(word)
		}
	}
	return nil
}

// RollsBack reports whether the first statement of query rolls back a whole transaction.
func RollsBack(query string) bool {
	word, rest := nextWord(query)
	if word != "ROLLBACK" && word != "ABORT" || continuesName(rest) {
		return false
	}
	switch second, _ := nextWord(rest); second {
	case "WORK", "TRANSACTION":
		next, _ := nextWord(rest, "WORK", "TRANSACTION")
		return next != "TO"
	case "TO":
		return false
	case "", "AND", "NO", "RELEASE":
		return true
	default:
		// That word belongs to a prepared statement's name, such as "abort order", unless it begins another statement
		// or is the rest of a nested comment.
		return strings.Contains(rest, ";") || strings.Contains(rest, "*/")
	}
}

// continuesName reports whether rest, which follows a query's first letters, makes those letters part of a longer name.
// With pgx, a query can be the name of a prepared statement, such as commit_order or start-job.
func continuesName(rest string) bool {
	return rest != "" && strings.Contains("_.-0123456789", rest[:1]) && !strings.HasPrefix(rest, "--")
}

func (c *Call) wouldEnd(word string) error {
	return c.entry().Refusal(word + " would end the context's transaction; use BeginTx, or run the statement on the pool itself")
}

// nextWord returns the first word of text in upper case, and what follows it. It passes over spaces, comments and the
// words in skipped. The word is empty if anything else comes first.
func nextWord(text string, skipped ...string) (word, rest string) {
	for {
		switch text = strings.TrimLeft(text, " \t\n\v\f\r;"); {
		case strings.HasPrefix(text, "--"), strings.HasPrefix(text, "#"):
			_, text, _ = strings.Cut(text, "\n")
		case strings.HasPrefix(text, "/*"):
			_, text, _ = strings.Cut(text[len("/*"):], "*/")
		default:
			rest = strings.TrimLeftFunc(text, unicode.IsLetter)
			if word = strings.ToUpper(text[:len(text)-len(rest)]); !slices.Contains(skipped, word) {
				return word, rest
			}
			text = rest
		}
	}
}

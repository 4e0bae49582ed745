package text

import (
	"regexp"
	"strings"
)

// beforePassword captures a text that precedes the password in a URL, in a list of keywords, or in a DSN of MySQL.
var beforePassword = regexp.MustCompile(`(?is)(://\w*)[^/]*:.*@|(password *=)|(\w+:).*@(?:tcp|unix|[/(])`)

// CutAtPassword ends a command's error where it starts to quote the password of an argument, as it does when a URL or
// DSN was given in the wrong place. An error may escape or shorten what it quotes, so the password's end cannot be found.
func CutAtPassword(says string, args []string) string {
	for _, arg := range args {
		if match := beforePassword.FindStringSubmatch(arg); match != nil {
			start := strings.Join(match[1:], "")
			if before, _, found := strings.Cut(says, start); found {
				says = before + start + "… (the rest is hidden, because it may have a password)"
			}
		}
	}
	return says
}

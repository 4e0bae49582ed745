package text

import (
	"regexp"
	"strings"
	"unicode"
)

// WithoutURLs shortens each URL in an error's text to its scheme and host, because the other parts can have a password or
// an API key. It goes by the text, since many clients quote a URL without wrapping a *url.Error. It leaves a message's
// key or entity as this module quotes it, which an operator needs whole, and which can be a URL, as in a CloudEvent.
func WithoutURLs(s string) string {
	const separator = "://"
	if !strings.Contains(s, separator) {
		return s
	}
	var short strings.Builder
	for {
		before, after, found := strings.Cut(s, separator)
		short.WriteString(before)
		if !found {
			return short.String()
		}
		lead := strings.TrimRightFunc(before, isInScheme)
		end := urlEnd(lead, after)
		short.WriteString(separator)
		if quotedID.MatchString(lead[max(0, len(lead)-longestIDLead):]) {
			short.WriteString(after[:end])
		} else {
			short.WriteString(hostOf(after[:end]))
		}
		s = after[end:]
	}
}

// Redacted returns err with [WithoutURLs] applied to its text. It is for errors that others log, such as the Router.
func Redacted(err error) error { return withText(err, WithoutURLs(err.Error())) }

// quotedID matches what precedes a scheme in a quoted key or entity. Each part of a composite key begins with its length.
var quotedID = regexp.MustCompile(`(with key|recorded key|delete key|of message|entity) "(\d+:)?$`)

const longestIDLead = 24

func isInScheme(r rune) bool {
	return r <= unicode.MaxASCII && (unicode.IsLetter(r) || unicode.IsDigit(r) || strings.ContainsRune("+-.", r))
}

// urlEnd returns the length of a URL in rest, which begins at its host. Lead is the text before its scheme.
//
// A URL in quotes ends at the closing quote, because a query can have spaces and quotes of its own. Each further quoting of
// the text adds backslashes, so the closing quote is the next one that has as many of them as the opening quote.
func urlEnd(lead, rest string) int {
	opening, isQuoted := strings.CutSuffix(lead, `"`)
	if !isQuoted {
		if space := strings.IndexFunc(rest, unicode.IsSpace); space >= 0 {
			rest = rest[:space]
		}
		return len(strings.TrimRight(rest, `:,.;)]>'"\`))
	}
	wanted, backslashes := len(opening)-len(strings.TrimRight(opening, `\`)), 0
	for i := range len(rest) {
		switch {
		case rest[i] == '\\':
			backslashes++
		case rest[i] == '"' && backslashes%(2*wanted+2) == wanted:
			return i - wanted
		default:
			backslashes = 0
		}
	}
	return len(rest)
}

// hostPrefix matches a host and its port. A password that has been mistaken for a port does not match.
var hostPrefix = regexp.MustCompile(`^(\[[[:xdigit:]:.]*\]|[\pL\pN._-]*)(:\d+\b)?`)

// hostOf returns the host of a URL without its scheme, and an ellipsis in place of anything that follows.
func hostOf(url string) string {
	authority := url
	if end := strings.IndexAny(url, "/?#"); end >= 0 {
		authority = url[:end]
	}
	url = url[strings.LastIndexByte(authority, '@')+1:]
	host := hostPrefix.FindString(url[:min(len(url), maxID)])
	if rest := url[len(host):]; rest == "" || rest == "/" {
		return url
	}
	return host + "/…"
}

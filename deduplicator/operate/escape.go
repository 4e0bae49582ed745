package operate

import (
	"encoding/json"
	"fmt"
	"io"
	"regexp"
	"strconv"
	"strings"
	"unicode"
	"unicode/utf16"
	"unicode/utf8"
)

// visible shows control and direction characters as ⟨202E⟩: what comes from a message must not
// steer a terminal or turn a line around.
func visible(s string) string {
	return escapeRunes(s, func(_ int, r rune) bool { return r != '\n' && r != '\t' && !unicode.IsGraphic(r) })
}

// escaped shows a UUID, key or entity so that it can be copied into a command or a form, where [unescaped] restores it.
// Beyond what [visible] replaces, it replaces the white space that a table, a page or a form field would change.
func escaped(name string) string {
	return escapeRunes(name, func(i int, r rune) bool {
		if r == ' ' {
			return i == 0 || i == len(name)-1 || name[i-1] == ' '
		}
		return r == '⟨' || !unicode.IsPrint(r)
	})
}

var escapes = regexp.MustCompile(`⟨([0-9A-F]{2}|[0-9A-F]{4,6})⟩`)

// unescaped is the inverse of [escaped]. Text without escapes stays as it is.
func unescaped(text string) string {
	return escapes.ReplaceAllStringFunc(text, func(escape string) string {
		digits := strings.Trim(escape, "⟨⟩")
		code, _ := strconv.ParseInt(digits, 16, 32) // The pattern has only such numbers.
		if len(digits) == 2 {
			return string([]byte{byte(code)})
		}
		return string(rune(code))
	})
}

// escapeRunes replaces the bytes that are not UTF-8, and the runes that mustEscape selects by their offset and value.
func escapeRunes(s string, mustEscape func(int, rune) bool) string {
	var b strings.Builder
	for i, r := range s {
		switch {
		case r == utf8.RuneError && !strings.HasPrefix(s[i:], "\ufffd"):
			fmt.Fprintf(&b, "⟨%02X⟩", s[i])
		case mustEscape(i, r):
			fmt.Fprintf(&b, "⟨%04X⟩", r)
		default:
			b.WriteRune(r)
		}
	}
	return b.String()
}

// line is visible on one line.
func line(s string) string { return strings.Join(strings.Fields(visible(s)), " ") }

// short is line with at most limit characters.
func short(s string, limit int) string {
	if text := []rune(line(s)); len(text) > limit {
		return string(text[:limit-1]) + "…"
	}
	return line(s)
}

// shellWord quotes a name, if necessary, for a command that the operator may paste into a shell.
func shellWord(name string) string {
	const harmless = "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789_-.:/"
	if strings.Trim(name, harmless) == "" {
		return name
	}
	return "'" + strings.ReplaceAll(name, "'", `'\''`) + "'"
}

// writeJSON writes v as one line. It escapes what [visible] replaces: encoding/json leaves C1 controls and direction
// marks as they are, and they would steer the terminal of whoever reads the output. The decoded value is the same.
func writeJSON(w io.Writer, v any) error {
	encoded, err := json.Marshal(v)
	if err != nil {
		return err
	}
	escaped := make([]byte, 0, len(encoded)+1)
	for _, r := range string(encoded) {
		if unicode.IsGraphic(r) {
			escaped = utf8.AppendRune(escaped, r)
			continue
		}
		for _, unit := range utf16.AppendRune(nil, r) {
			escaped = fmt.Appendf(escaped, `\u%04x`, unit)
		}
	}
	_, err = w.Write(append(escaped, '\n'))
	return err
}

package text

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

// Visible shows control and direction characters as ⟨202E⟩, so that text from a message cannot control a terminal or
// reverse the direction of a line.
func Visible(s string) string {
	return escapeRunes(s, func(_ int, r rune) bool { return r != '\n' && r != '\t' && !unicode.IsGraphic(r) })
}

// Escaped shows a UUID, key or entity so that it can be copied into a command or a form, where [Unescaped] restores it.
// Beyond what [Visible] replaces, it replaces the white space that a table, a page or a form field would change.
func Escaped(name string) string {
	return escapeRunes(name, func(i int, r rune) bool {
		if r == ' ' {
			return i == 0 || i == len(name)-1 || name[i-1] == ' '
		}
		return r == '⟨' || !unicode.IsPrint(r)
	})
}

var escapes = regexp.MustCompile(`⟨([0-9A-F]{2}|[0-9A-F]{4,6})⟩`)

// Unescaped is the inverse of [Escaped]. Text without escapes stays as it is.
func Unescaped(text string) string {
	return escapes.ReplaceAllStringFunc(text, func(escape string) string {
		digits := strings.Trim(escape, "⟨⟩")
		code, _ := strconv.ParseInt(digits, 16, 32) // The pattern matches only valid hexadecimal numbers.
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

// Line is [Visible] on one line.
func Line(s string) string { return strings.Join(strings.Fields(Visible(s)), " ") }

// Short is [Line] with at most limit characters.
func Short(s string, limit int) string {
	if text := []rune(Line(s)); len(text) > limit {
		return string(text[:limit-1]) + "…"
	}
	return Line(s)
}

// ShellWord quotes a name, if necessary, for a command that the operator may paste into a shell. An empty name
// stays empty.
func ShellWord(name string) string {
	const harmless = "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789_-.:/"
	if strings.Trim(name, harmless) == "" {
		return name
	}
	return "'" + strings.ReplaceAll(name, "'", `'\''`) + "'"
}

// WriteJSON writes v as one line. It escapes what [Visible] replaces: encoding/json leaves C1 controls and direction
// marks as they are, and they would steer the terminal of whoever reads the output. The decoded value is the same.
func WriteJSON(w io.Writer, v any) error {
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

// Binary has, in base64, those parts of a message that are not UTF-8, and which JSON's strings therefore change. It is
// embedded in the JSON of a message.
type Binary struct {
	BinaryUUID     []byte            `json:"binary_uuid,omitempty"`
	BinaryKey      []byte            `json:"binary_key,omitempty"`
	BinaryMetadata map[string][]byte `json:"binary_metadata,omitempty"` // A name that is not UTF-8 is [Escaped].
}

// BinaryOf returns the parts of a message that are not UTF-8.
func BinaryOf(uuid, key string, metadata map[string]string) Binary {
	b := Binary{BinaryMetadata: map[string][]byte{}}
	if !utf8.ValidString(uuid) {
		b.BinaryUUID = []byte(uuid)
	}
	if !utf8.ValidString(key) {
		b.BinaryKey = []byte(key)
	}
	for name, value := range metadata {
		switch {
		case !utf8.ValidString(name):
			b.BinaryMetadata[Escaped(name)] = []byte(value)
		case !utf8.ValidString(value):
			b.BinaryMetadata[name] = []byte(value)
		}
	}
	return b
}

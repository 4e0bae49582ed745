package extract

import (
	"bytes"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"unicode/utf8"
)

// Hashes of the encoding in this file are stored, so it must never change. It uses no JSON encoder, whose escapes can
// differ between versions of Go.
//
//	a string             its length in bytes, a colon, and its UTF-8
//	a number             its spelling in the payload, and a comma
//	true, false, null    that word, and a comma
//	an array             its elements, in square brackets
//	an object            the SHA-256 hash of its names and values, in braces. They are sorted by their encoded names
//
// The hash keeps the work linear: without it, each level of nested objects would copy all deeper ones.

// Unread precedes a payload that [Fields.Encode] could not read. No encoding begins with it.
const Unread = "\xffunread\xff"

// Fields is a set of values in a JSON payload. It is safe for concurrent use.
type Fields []Path

// NewFields takes the arguments of [WrappedPath], in any order.
func NewFields(names []string) Fields {
	fields := make(Fields, len(names))
	for i, name := range names {
		fields[i] = WrappedPath(name)
	}
	slices.SortFunc(fields, func(a, b Path) int { return slices.Compare(a.tokens, b.tokens) })
	return slices.CompactFunc(fields, func(a, b Path) bool { return slices.Equal(a.tokens, b.tokens) })
}

// Encode returns bytes that depend only on the fields' values. If there are no fields, or one of them cannot be read, it
// returns [Unread] and the payload.
func (f Fields) Encode(payload []byte) []byte {
	var encoded []byte
	isRead := len(f) > 0
	for i := 0; isRead && i < len(f); i++ {
		node, err := f[i].find(payload)
		if isRead = err == nil; isRead {
			decoder := json.NewDecoder(bytes.NewReader(node))
			decoder.UseNumber()
			encoded, isRead = appendValue(encoded, decoder)
		}
	}
	if !isRead {
		return append([]byte(Unread), payload...)
	}
	return encoded
}

// appendValue encodes the decoder's next value, which must be valid JSON.
func appendValue(encoded []byte, decoder *json.Decoder) (_ []byte, isRead bool) {
	token, err := decoder.Token()
	switch token := token.(type) {
	case string:
		// The decoder replaces invalid UTF-8 by U+FFFD, which would make different values equal.
		return fmt.Appendf(encoded, "%d:%s", len(token), token), !strings.ContainsRune(token, utf8.RuneError)
	case json.Number, bool:
		return fmt.Appendf(encoded, "%v,", token), true
	case json.Delim:
		if token == '{' {
			encoded, isRead = appendMembers(encoded, decoder)
		} else {
			encoded, isRead = appendElements(encoded, decoder)
		}
		_, err = decoder.Token() // the closing bracket
		return encoded, isRead && err == nil
	}
	return append(encoded, "null,"...), err == nil
}

func appendElements(encoded []byte, decoder *json.Decoder) (_ []byte, isRead bool) {
	encoded, isRead = append(encoded, '['), true
	for isRead && decoder.More() {
		encoded, isRead = appendValue(encoded, decoder)
	}
	return append(encoded, ']'), isRead
}

func appendMembers(encoded []byte, decoder *json.Decoder) (_ []byte, isRead bool) {
	type member struct{ name, value []byte }
	var members []member
	for decoder.More() {
		name, hasName := appendValue(nil, decoder)
		value, hasValue := appendValue(nil, decoder)
		if !hasName || !hasValue {
			return nil, false
		}
		members = append(members, member{name, value})
	}
	// Members with one name keep their order, because it decides which of them a handler sees.
	slices.SortStableFunc(members, func(a, b member) int { return bytes.Compare(a.name, b.name) })
	hash := sha256.New()
	for _, m := range members {
		hash.Write(m.name)
		hash.Write(m.value)
	}
	return append(hash.Sum(append(encoded, '{')), '}'), true
}

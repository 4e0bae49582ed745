package ledger

import (
	"bytes"
	"crypto/sha256"
)

// arguments is the JSON of a call's arguments. Only its hash is stored.
type arguments []byte

func (a arguments) hash() []byte {
	sum := sha256.Sum256(a)
	return sum[:]
}

// match reports whether a stored hash stands for these arguments. JSON replaces each byte of invalid UTF-8 with U+FFFD, and
// programs built with Go 1.26 have stored the hash of that character's escape sequence. They did not escape a U+FFFD that
// was in the input, so their hash of arguments with both is not recognized.
func (a arguments) match(stored []byte) bool {
	escaped := arguments(bytes.ReplaceAll(a, []byte("\ufffd"), []byte(`\ufffd`)))
	return bytes.Equal(stored, a.hash()) || bytes.Equal(stored, escaped.hash())
}

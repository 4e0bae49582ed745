package operate

import (
	"strings"

	"github.com/watermillidempotent/watermill-idempotent/internal/text"
)

// The console and the commands "held" and "poisoned" share these functions, so they escape a message's text alike.
// To select text that has the character ⟨ itself, an operator writes ⟨27E8⟩.
var (
	visible   = text.Visible
	escaped   = text.Escaped
	unescaped = text.Unescaped
	line      = text.Line
	short     = text.Short
	writeJSON = text.WriteJSON
)

// shellWord quotes a name, if necessary, for a command that the operator may paste into a shell.
func shellWord(name string) string {
	const harmless = "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789_-.:/"
	if strings.Trim(name, harmless) == "" {
		return name
	}
	return "'" + strings.ReplaceAll(name, "'", `'\''`) + "'"
}

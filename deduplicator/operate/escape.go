package operate

import "github.com/watermillidempotent/watermill-idempotent/internal/text"

// The console and the commands "held" and "poisoned" share these functions, so they escape a message's text alike.
// To select text that has the character ⟨ itself, an operator writes ⟨27E8⟩.
var (
	visible   = text.Visible
	escaped   = text.Escaped
	unescaped = text.Unescaped
	line      = text.Line
	short     = text.Short
	shellWord = text.ShellWord
	writeJSON = text.WriteJSON
)

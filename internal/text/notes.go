package text

import "strings"

// A correct service can cause some warnings, because the library cannot see whether their condition holds. Each such
// warning contains one of these phrases. Instances store only a warning's text, so the phrases must never change.
const (
	IfOnlyReads     = "; if the handler only reads, declare that with middleware.NoDatabaseEffects"
	UnlessRecovered = "unless it retries or skips that savepoint on purpose"
	IfNoTenant      = ". This is harmless if the hook sets no tenant"
)

// IsNote reports whether a correct service can cause warning. The command "held doctor" shows such a warning as a note,
// so that its flag --strict passes.
func IsNote(warning string) bool {
	return strings.Contains(warning, IfOnlyReads) || strings.Contains(warning, UnlessRecovered) ||
		strings.Contains(warning, IfNoTenant)
}

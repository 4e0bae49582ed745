// Package extract parses the values that key, version and time functions read from a message.
//
// Its errors name the form that was found and the remedy. They never quote the payload, and they wrap no sentinel:
// the caller knows whether a key, a version or a time is missing.
package extract

import (
	"fmt"
	"strings"

	"github.com/ThreeDotsLabs/watermill/message"
)

// Failure returns an error that matches kind alone and has the text of cause. If cause is itself a Failure, its kind
// is replaced: a version that is read by a key function is an invalid version, not a missing key.
func Failure(kind, cause error) error {
	if inner, ok := cause.(*failure); ok { //nolint:errorlint // A wrapper's own text must be kept.
		cause = inner.cause
	}
	return &failure{kind: kind, cause: cause}
}

type failure struct{ kind, cause error }

func (f *failure) Error() string { return fmt.Sprintf("%v: %v", f.kind, f.cause) }
func (f *failure) Unwrap() error { return f.kind }

// MissingField describes a metadata field that is missing or empty.
func MissingField(metadata message.Metadata, field string) error {
	return fmt.Errorf("metadata field %q is missing or empty%s", field, spellingHint(metadata, field))
}

// spellingHint points to a field whose name differs from wanted only in case or separators, or returns "".
func spellingHint[V any](fields map[string]V, wanted string) string {
	const maxExtraBytes = 8
	letters, similar := withoutSeparators.Replace(wanted), ""
	for name := range fields {
		if name == wanted || len(name) > len(wanted)+maxExtraBytes {
			continue
		}
		if strings.EqualFold(withoutSeparators.Replace(name), letters) {
			similar = max(similar, name) // The same message always gets the same error.
		}
	}
	if similar == "" {
		return ""
	}
	return fmt.Sprintf(": names must match exactly, and there is a field %q", similar)
}

var withoutSeparators = strings.NewReplacer("_", "", "-", "", ":", "", " ", "")

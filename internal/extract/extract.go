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
func Failure(kind, cause error) error { return &failure{kind: kind, cause: causeOf(cause)} }

func causeOf(err error) error {
	if inner, ok := err.(*failure); ok { //nolint:errorlint // A wrapper's own text must be kept.
		return inner.cause
	}
	return err
}

type failure struct{ kind, cause error }

func (f *failure) Error() string { return fmt.Sprintf("%v: %v", f.kind, f.cause) }
func (f *failure) Unwrap() error { return f.kind }

// Alternatives returns an error with the text of all failures, of which there is at least one. It matches what the last
// one matches.
func Alternatives(failures []error) error {
	last := failures[len(failures)-1]
	var earlier strings.Builder
	for _, err := range failures[:len(failures)-1] {
		fmt.Fprintf(&earlier, "%v; or ", causeOf(err))
	}
	if inner, ok := last.(*failure); ok { //nolint:errorlint // A wrapper's own text must be kept.
		return Failure(inner.kind, fmt.Errorf("%s%w", earlier.String(), inner.cause))
	}
	return fmt.Errorf("%s%w", earlier.String(), last)
}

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

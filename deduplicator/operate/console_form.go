package operate

import (
	"cmp"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"unicode/utf8"

	"github.com/watermillidempotent/watermill-idempotent/internal/outbox"
)

const (
	maxFormBytes = 1 << 20
	maxNoteBytes = 65_000 // MySQL's column holds 65,535.
)

var errTooLarge = errors.New("the request is too large")

// storable reports whether every database accepts s as text.
func storable(s string) bool { return utf8.ValidString(s) && !strings.ContainsRune(s, 0) }

// parseForm reads and validates a request's fields, so that bad input is not reported as a fault of the database. It
// returns errRequest or errTooLarge.
func parseForm(w http.ResponseWriter, r *http.Request) error {
	r.Body = http.MaxBytesReader(w, r.Body, maxFormBytes)
	err := r.ParseForm()
	var tooLarge *http.MaxBytesError
	switch {
	case errors.As(err, &tooLarge):
		return fmt.Errorf("%w: a form may have %s", errTooLarge, count(maxFormBytes, "byte"))
	case err != nil:
		return fmt.Errorf("%w: %w", errRequest, err)
	case len(r.Form.Get("note")) > maxNoteBytes:
		return fmt.Errorf("%w: a note may have %s", errTooLarge, count(maxNoteBytes, "byte"))
	}
	for _, name := range []string{"note", "reason", "key", "topic"} { // Other texts are hashed or sanitized.
		if !storable(r.Form.Get(name)) {
			return fmt.Errorf("%w: %s must be UTF-8 text without NUL characters", errRequest, name)
		}
	}
	if after := r.Form.Get("after"); after != "" {
		if _, err := parseID(after); err != nil {
			return err
		}
	}
	if r.Method != http.MethodPost {
		return nil
	}
	if r.PostForm.Has("output") {
		if _, err := outputFrom(r.PostForm); err != nil {
			return err
		}
	}
	action, happened := Action(r.PostForm.Get("do")), r.PostForm.Get("happened")
	switch {
	case action.past() == "":
		return fmt.Errorf("%w: there is no action %.50q", errRequest, action)
	case action == Settle && happened != "true" && happened != "false": // Taking it for false would repeat the effect.
		return fmt.Errorf("%w: happened must be true or false, got %.50q", errRequest, happened)
	case action.changesHandler() && r.PostForm.Get("handler") == "":
		return fmt.Errorf("%w: %s needs a handler", errRequest, action)
	}
	return nil
}

// outputFrom reads the fields output and stored. It returns errRequest.
func outputFrom(form url.Values) (outbox.Refused, error) {
	number, err := outputNumber(form.Get("output"))
	if err != nil {
		return outbox.Refused{}, fmt.Errorf("%w: %w", errRequest, err)
	}
	storedAt, err := strconv.ParseInt(cmp.Or(form.Get("stored"), "0"), 10, 64)
	if err != nil {
		return outbox.Refused{}, fmt.Errorf("%w: %.50q is not a time; reload the page", errRequest, form.Get("stored"))
	}
	return outbox.Refused{Number: number, StoredAt: storedAt}, nil
}

func parseID(text string) (int64, error) {
	id, err := strconv.ParseInt(text, 10, 64)
	if err != nil {
		return 0, fmt.Errorf("%w: %.50q is not a message id", errRequest, text)
	}
	return id, nil
}

package extract

import (
	"errors"
	"regexp"
	"strings"
	"unicode"
	"unicode/utf8"
)

var (
	uuidDigits = regexp.MustCompile(`^([0-9a-f]{8})-?([0-9a-f]{4})-?([0-9a-f]{4})-?([0-9a-f]{4})-?([0-9a-f]{12})$`)

	// printedFloat matches only what languages print for a floating-point number. It must not match "12e3", which may
	// be a hexadecimal id, or "1.000", which may be a thousand.
	printedFloat = regexp.MustCompile(`^-?((0|[1-9]\d*)\.0|[1-9]\.\d+[eE]\+?\d+|[1-9][eE]\+\d+)$`)
)

// Normalize returns the canonical spelling of an id. Its results are stored, so its rules must never change.
func Normalize(id string) (string, error) {
	text := trimPadding(id)
	if len(text) >= 2 && text[0] == '"' && strings.IndexByte(text[1:], '"') == len(text)-2 {
		text = trimPadding(text[1 : len(text)-1])
	}

	switch {
	case !utf8.ValidString(text) || strings.ContainsFunc(text, unicode.IsControl):
		return id, nil // In a binary id, a byte that looks like a space is data.
	case text == "":
		return "", errors.New("it is blank")
	case printedFloat.MatchString(text):
		digits, err := WholeFloat(text)
		if errors.Is(err, errNotWhole) {
			return text, nil
		}
		return digits, err
	}
	if uuid, ok := canonicalUUID(text); ok {
		return uuid, nil
	}
	return text, nil
}

func trimPadding(text string) string { return strings.Trim(text, jsonSpace+byteOrderMark+"\u00a0") }

func canonicalUUID(text string) (string, bool) {
	text = strings.TrimPrefix(strings.ToLower(unenclosed(text, "'", "'")), "urn:uuid:")
	text = unenclosed(text, "{", "}")
	groups := uuidDigits.FindStringSubmatch(text)
	if groups == nil {
		return "", false
	}
	return strings.Join(groups[1:], "-"), true
}

// unenclosed removes opening and closing if text has both.
func unenclosed(text, opening, closing string) string {
	inner, opened := strings.CutPrefix(text, opening)
	inner, closed := strings.CutSuffix(inner, closing)
	if opened && closed {
		return inner
	}
	return text
}
